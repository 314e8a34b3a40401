# Muon for the hidden layers' matrices, and AdamW for all other parameters.
_target_: recipes.training.muon.Muon
_partial_: true
lr: 5.0e-3  # of both: Muon's update is scaled to the size of AdamW's
weight_decay: 0.01
momentum: 0.95  # Muon's
nesterov: true
betas: [0.9, 0.95]  # AdamW's
eps: 1.0e-8
