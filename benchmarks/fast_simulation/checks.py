"""Refuses the settings that the fast simulation does not implement."""


def require(condition: bool, what: str) -> None:
    """Raise a ValueError that names what the fast simulation needs, unless the condition holds."""
    if not condition:
        raise ValueError(f"The fast simulation needs {what}. For other runs, remove the override of trainer._target_.")
