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
    id: report
    attributes:
      label: The archive of lmres report
      description: >-
        Run `lmres report` on an affected host, in the environment of the job, read the archive, and attach it. For a
        problem with GPUs, also paste the output of `lmres doctor --gpu`, from a time when they are idle.
    validations:
      required: true
