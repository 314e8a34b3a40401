"""Keeps the earlier top-level modules working, as commands and as imports, without loading them."""

from recipes.compat.aliases import MovedModules

_PACKAGES = {
    "accuracy": "problems rows runs sensitivity shard_accuracy side_by_side stacked table",
    "compute": "launches sync_cost",
    "elastic": "elastic_sync goodput goodput_contenders",
    "hosts": "contenders delaying_switch images network preload processes torchft_peer",
    "links": "distant_nodes node_bytes owner_balance sharded_links sizes",
}

MovedModules("benchmarks", _PACKAGES).install()
