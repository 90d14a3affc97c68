name: Bug report
description: A job did not recover, a healthy job was disturbed, or a command failed.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >-
        `docs/troubleshooting.md` explains common messages. To report a vulnerability, follow
        `SECURITY.md` instead. Remove secrets, webhook URLs and private host names from everything that you paste.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the exit code. If you know, say whether the program works without lmres.
    validations:
      required: true
  - type: textarea
    id: reproduction
    attributes:
      label: How to reproduce it
      description: The launch command, the policy, the training framework and its version, and a small program if possible.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of lmres doctor
      description: >-
        Run `lmres --version` and `lmres doctor` on an affected host, in the environment of the job. For a problem with
        GPUs, also run `lmres doctor --gpu` while they are idle.
      render: text
    validations:
      required: true
  - type: textarea
    id: logs
    attributes:
      label: Logs and incidents
      description: The output of torchrun around the failure, with complete tracebacks, and that of `lmres incidents`.
      render: text
