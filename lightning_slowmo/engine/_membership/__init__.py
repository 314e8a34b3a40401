"""How fixed workers agree on a sync, with or without gossip.

Of ``engine``, these modules may import ``_monitors``, and what that folder may import.
"""
