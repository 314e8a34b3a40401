"""Labels of plots that contain names from users."""


def literal(text: str) -> str:
    """Return a label that matplotlib draws as it is.

    It would read ``$...$`` as a formula, and leave a label that starts with an underscore out of the legend.
    """
    escaped = text.replace("$", r"\$")
    return f"\N{ZERO WIDTH SPACE}{escaped}" if text.startswith("_") else escaped
