"""The programs behind the published figures; ``README.md`` is their index."""

import benchmarks.earlier_names  # noqa: F401
