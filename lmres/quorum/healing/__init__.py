"""Heal a joining replica of an unchanged program with the live training state of a donor."""
