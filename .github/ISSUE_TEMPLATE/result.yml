name: Result
description: Runs of one of the recipes' tables, for the results page
labels: [result]
body:
  - type: textarea
    id: rows
    attributes:
      label: rows.jsonl
      description: >-
        It is in the report's folder, such as outputs/reproduce/cifar10/report/. Paste it unchanged. If it is too long,
        attach it below in a zip file. It has your runs' settings, metrics, device and times.
      render: json
  - type: textarea
    id: commands
    attributes:
      label: Commands and remarks
      description: >-
        The commands that you ran, and anything that failed or surprised you. If you tuned, attach tuned.json.
    validations:
      required: true
  - type: checkboxes
    id: complete
    attributes:
      label: Checklist
      options:
        - label: These are all seeds that I ran with these settings, or I say above which are missing.
          required: true
        - label: The rows may be published under the project's licence.
          required: true
