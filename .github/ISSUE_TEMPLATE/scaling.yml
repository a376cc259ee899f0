name: Times from your machine
description: Our own times come from two cores. Tell us what more cores, efficiency cores or Apple silicon give.
body:
  - type: textarea
    attributes:
      label: The table of `make cores`
      description: Run it in a clone, on a machine that does nothing else. It writes a table and a plot into `cores-results/`.
    validations:
      required: true
  - type: textarea
    attributes:
      label: The output of `manyhands doctor`
      description: It describes your machine and its versions. Remove any path or name that you do not want to publish.
      render: text
    validations:
      required: true
