name: A problem
description: Something fails, gives another result than PyTorch, or is slower.
body:
  - type: textarea
    attributes:
      label: What did you run, and what happened?
      description: Give the command and its whole output. A short script that shows the problem helps most.
    validations:
      required: true
  - type: textarea
    attributes:
      label: The output of `manyhands doctor`
      description: It describes your machine and its versions. Remove any path or name that you do not want to publish.
      render: text
    validations:
      required: true
  - type: textarea
    attributes:
      label: The output of `manyhands accelerate --compare`
      description: Add this if the problem is a result or the speed of a script.
      render: text
