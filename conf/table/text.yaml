title: A small GPT, whole and sharded
seeds: [1, 2, 3]
rows:
  - text/ddp
  - text/lean
  - text/slowmo
  - text/slowmo_fsdp
