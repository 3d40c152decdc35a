name: Bug report
description: tenure does not behave as documented.
body:
  - type: markdown
    attributes:
      value: |
        **Do not report a vulnerability here.** Report it privately, as `SECURITY.md` on the **Security** tab describes.

        **This issue will be public.** Remove passwords, secrets, private keys and your users' data from everything that you paste, including connection URLs and logs.
  - type: textarea
    id: problem
    attributes:
      label: What happened?
      description: Say what you did, what you expected and what happened instead. A short program that shows it helps most.
    validations:
      required: true
  - type: textarea
    id: setup
    attributes:
      label: Versions and setup
      description: Give the output of `tenure --version`, and your Python version, operating system, backend and web server or framework.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of tenure doctor
      description: Run `tenure doctor --connect TARGET`, where `TARGET` is your store's URL or the address of a running Raft node. Read the output before you paste it. It can contain host names, the names of your leases and jobs, run ids, and the messages of your own exceptions. If you cannot run it, say why.
      render: text
    validations:
      required: true
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: Paste any traceback, and the messages of the `tenure` logger from all processes that were involved, preferably at the level `INFO`.
      render: text
