# @package _global_
# SlowMo over local steps of AdamW.
defaults:
  - /experiment/text/_base
  - override /strategy: slowmo
