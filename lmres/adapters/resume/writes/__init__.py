"""What happens to the files and logs that a program writes during fast-forward."""
