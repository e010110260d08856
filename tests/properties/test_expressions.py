"""Regular expressions that never go back, beside the same ones free to do so.

Possessive quantifiers and atomic groups have a bad text refused quickly, and change nothing else.
Python before 3.11.5, as Debian 12 has it, is wrong there: what a possessive quantifier around a
group has given up stays taken in part (CPython's gh-106052). An atomic group around a greedy
quantifier is right in every Python.
"""

import functools
import importlib
import pkgutil
import re
import sys
from re import _compiler as compiler
from re import _constants as op
from re import _parser as parser

import pytest
from hypothesis import given
from hypothesis import strategies as st

import meshlb
from tests.examples import examples

NEVER_GO_BACK = (op.POSSESSIVE_REPEAT, op.ATOMIC_GROUP)


def all_expressions():
    """Those that the modules of meshlb hold, by name; most as a method: `re.compile(…).match`."""
    for module in pkgutil.walk_packages(meshlb.__path__, "meshlb."):
        if module.name != "meshlb.__main__":
            importlib.import_module(module.name)
    return {
        f"{module_name}.{name}": expression
        for module_name, module in sorted(sys.modules.items())
        if module_name.startswith("meshlb.")
        for name, value in vars(module).items()
        if isinstance(expression := getattr(value, "__self__", value), re.Pattern)
    }


def parts(tree):
    """All steps of a parsed expression, with the list that each stands in and its place there."""
    for place, (code, arguments) in enumerate(tree):
        yield tree, place
        inner = arguments if isinstance(arguments, tuple | list) else (arguments,)
        for argument in inner:
            if isinstance(argument, parser.SubPattern):
                yield from parts(argument)
            elif code is op.BRANCH and isinstance(argument, list):
                for branch in argument:
                    yield from parts(branch)


def parsed(expression):
    return parser.parse(expression.pattern, expression.flags & ~re.UNICODE)


@functools.cache
def free_to_go_back(expression):
    tree = parsed(expression)
    for steps, place in parts(tree):
        code, arguments = steps[place]
        if code is op.POSSESSIVE_REPEAT:
            steps[place] = (op.MAX_REPEAT, arguments)
        elif code is op.ATOMIC_GROUP:
            steps[place] = (op.SUBPATTERN, (None, 0, 0, arguments))
    return compiler.compile(tree, tree.state.flags)


EXPRESSIONS = {
    name: expression
    for name, expression in all_expressions().items()
    if any(steps[place][0] in NEVER_GO_BACK for steps, place in parts(parsed(expression)))
}


@pytest.mark.parametrize("name", EXPRESSIONS)
def test_no_possessive_quantifier_stands_around_a_group(name):
    repeated = [
        steps[place][1][2]
        for steps, place in parts(parsed(EXPRESSIONS[name]))
        if steps[place][0] is op.POSSESSIVE_REPEAT
    ]
    assert all(len(item) == 1 and item.getwidth() == (1, 1) for item in repeated)
    assert not any(code is op.SUBPATTERN for item in repeated for code, _ in item)


@pytest.mark.parametrize("name", EXPRESSIONS)
@examples(10, in_search=25)
@given(data=st.data())
def test_what_never_goes_back_matches_the_same(name, data):
    expression = EXPRESSIONS[name]
    pieces = st.from_regex(expression) | st.sampled_from([b"\r\n", b";", b'"', b"\\", b"0", b" "])
    text = b"".join(data.draw(st.lists(pieces, min_size=1, max_size=3)))
    start, end = sorted(data.draw(st.tuples(*[st.integers(0, len(text))] * 2)))
    for tried in (text, text[:start] + text[end:], text[:end]):
        for way in ("match", "fullmatch", "search"):
            found, right = (
                getattr(e, way)(tried) for e in (expression, free_to_go_back(expression))
            )
            assert (found and found.regs) == (right and right.regs), (way, tried)
