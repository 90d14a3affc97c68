"""Who is a member of the current epoch, and who is alive."""
