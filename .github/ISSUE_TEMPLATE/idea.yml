name: Feature request
description: A missing algorithm, option or documentation page
labels: [enhancement]
body:
  - type: textarea
    id: wanted
    attributes:
      label: What would you like to do, and what prevents it?
    validations:
      required: true
  - type: textarea
    id: paper
    attributes:
      label: The paper, if it is an algorithm
      description: Its pseudocode, its communication pattern, and reference results or code to check an implementation against.
