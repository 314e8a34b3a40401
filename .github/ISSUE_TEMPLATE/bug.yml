name: Bug report
description: An error, a deadlock, a wrong result or a slow run
labels: [bug]
body:
  - type: textarea
    id: seen
    attributes:
      label: What did you run, and what did you see?
      description: >-
        A minimal script, its launch command, and the full output (of every rank, if they differ).
      render: text
    validations:
      required: true
  - type: input
    id: expected
    attributes:
      label: What did you expect?
    validations:
      required: true
  - type: textarea
    id: strategy
    attributes:
      label: Strategy
      placeholder: L.Trainer(strategy=SlowMoStrategy(SlowMo(sync_every=24)), devices=4, num_nodes=2)
      render: python
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Output of slowmo-check
      description: >-
        It lists your versions, devices and links, and verifies them. Start it as you start your job (alone, with torchrun
        or with srun) and with your preset, as in `slowmo-check lean`. The output contains your host names.
      render: text
    validations:
      required: true
  - type: checkboxes
    id: looked
    attributes:
      label: Checklist
      options:
        - label: I searched docs/troubleshooting.md for the message or symptom.
        - label: It does not happen with `strategy="ddp"`, or I say so above.
