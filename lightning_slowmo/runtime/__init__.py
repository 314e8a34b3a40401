"""What the algorithms share: the base classes, schedules, the outer loop, and the compressed all-reduce."""

import lazy_loader

__getattr__ = lazy_loader.attach(__name__, {"base", "outer_loop"})[0]  # the modules that the reference names
