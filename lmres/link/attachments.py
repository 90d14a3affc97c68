"""Which class protects a worker in each mode of resuming. The worker builds it, and the fork server preloads it."""

ATTACHMENTS = {
    "auto": "lmres.autoresume.attachment:ProgramAttachment",
    "declared": "lmres.adapters.declared.attachment:DeclaredAttachment",
}
"""As ``module:Class``, because the core does not import the layer that resumes unchanged programs."""
