# @package _global_
# SGP.
defaults:
  - /experiment/digits/_base
  - override /strategy: sgp
