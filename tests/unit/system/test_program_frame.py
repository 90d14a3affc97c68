"""Messages name the line of the user's program, not a line of a library that it has called."""

from lmres.system.stacks import program_frame


def test_generated_code_is_the_program_only_if_no_file_is():
    library = "/env/site-packages/torch/fx/graph.py:9 run"
    assert program_frame(["/job/train.py:7 main", library, "<string>:1 <lambda>"]) == "/job/train.py:7 main"
    assert program_frame(["<string>:3 <module>", library]) == "<string>:3 <module>"
