"""Lists the mutants of a source file, and compiles them.

A mutant is a function with one small change: a statement is missing, a condition is negated or
lacks a part, or an operator or a constant is wrong. Assertions, log lines and the wording of
errors are left alone.
"""

import ast
import copy
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import CodeType


def _both_ways(*pairs: tuple) -> dict:
    return dict(pairs) | {second: first for first, second in pairs}


BOUNDS = _both_ways((ast.Lt, ast.LtE), (ast.Gt, ast.GtE))
OPPOSITES = _both_ways((ast.Eq, ast.NotEq), (ast.Is, ast.IsNot), (ast.In, ast.NotIn))
OPERATORS = _both_ways((ast.Add, ast.Sub), (ast.BitAnd, ast.BitOr))
BUILTINS = _both_ways(("min", "max"), ("any", "all"))
LOGGERS = ("log", "_log", "logger")


@dataclass(frozen=True, slots=True)
class Function:
    """A function of a module or of a class. Functions within it count as its parts."""

    path: str
    name: str
    node: ast.FunctionDef | ast.AsyncFunctionDef

    @property
    def first_line(self) -> int:
        return min(each.lineno for each in (self.node, *self.node.decorator_list))

    def place_of(self, line: int) -> str:
        """Return a name for a line, which stays the same while other functions are edited."""
        return f"{self.path}:{self.name}+{line - self.first_line}"


@dataclass(frozen=True, slots=True)
class Mutant:
    function: Function
    statement: ast.stmt
    old: ast.stmt | ast.expr
    new: ast.stmt | ast.expr

    @property
    def change(self) -> str:
        return f"`{ast.unparse(self.old)}` -> `{ast.unparse(self.new)}`"

    @property
    def name(self) -> str:
        return f"{self.function.place_of(self.old.lineno)}:{self.old.col_offset} {self.change}"

    @property
    def places(self) -> list[str]:
        """The lines of which a test must run at least one to notice the change."""
        lines = range(self.statement.lineno, self.old.end_lineno + 1)
        return [self.function.place_of(line) for line in lines]

    def compile(self) -> CodeType:
        """Return the code of the changed function."""
        # With this memo, `deepcopy` takes the new node for the copy of the old one.
        changed = copy.deepcopy(self.function.node, {id(self.old): self.new})
        *owner, name = self.function.name.split(".")
        module = ast.parse("from __future__ import annotations")
        scope = module
        for class_name in owner:  # `super()` needs the class around it.
            scope.body += ast.parse(f"class {class_name}: pass").body
            scope = scope.body[-1]
        scope.body.append(changed)
        file = Path(self.function.path).absolute()
        code = compile(ast.fix_missing_locations(module), file, "exec")
        for wanted in (*owner, name):
            (code,) = (each for each in code.co_consts if getattr(each, "co_name", "") == wanted)
        return code


@cache
def functions_of(path: str) -> list[Function]:
    def within(scope: ast.Module | ast.ClassDef, prefix: str) -> Iterator[Function]:
        for node in scope.body:
            if isinstance(node, ast.ClassDef):
                yield from within(node, f"{prefix}{node.name}.")
            elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                yield Function(path, prefix + node.name, node)

    return list(within(ast.parse(Path(path).read_text()), ""))


def mutants_of(path: str) -> Iterator[Mutant]:
    for function in functions_of(path):
        for statement in function.node.body:
            yield from _mutants_within(statement, function.node, statement, function)


def _mutants_within(
    node: ast.AST, parent: ast.AST, statement: ast.stmt, function: Function
) -> Iterator[Mutant]:
    if _is_left_alone(node, parent):
        return
    if isinstance(node, ast.stmt):
        statement = node
    for new in _replacements(node, parent):
        yield Mutant(function, statement, node, ast.copy_location(new, node))
    for child in ast.iter_child_nodes(node):
        yield from _mutants_within(child, node, statement, function)


def _is_left_alone(node: ast.AST, parent: ast.AST) -> bool:
    match node:
        case ast.Assert() | ast.JoinedStr() | ast.pattern() | ast.Expr(ast.Constant()):
            return True
        case ast.Expr(ast.Call(ast.Attribute(receiver))):
            # Without `super()`, the code would not fit the closure of the running function.
            return ast.unparse(receiver).rpartition(".")[2] in (*LOGGERS, "super()")
    return node in (getattr(parent, "annotation", None), getattr(parent, "returns", None))


def _replacements(node: ast.AST, parent: ast.AST) -> Iterator[ast.stmt | ast.expr]:
    is_condition = node is getattr(parent, "test", None) or node in getattr(parent, "ifs", ())
    if is_condition:
        yield ast.UnaryOp(ast.Not(), node)
    if _can_be_forgotten(node, parent):
        yield ast.Pass()
    match node:
        case ast.BoolOp(operator, parts):
            for missing in parts:
                rest = [copy.copy(part) for part in parts if part is not missing]
                yield ast.BoolOp(operator, rest) if len(rest) > 1 else rest[0]
        case ast.Compare(left, operators, rights):
            swaps = BOUNDS if is_condition else BOUNDS | OPPOSITES
            for index, operator in enumerate(operators):
                if type(operator) in swaps:
                    changed = list(operators)
                    changed[index] = swaps[type(operator)]()
                    yield ast.Compare(left, changed, rights)
        case ast.BinOp(left, operator, right) if type(operator) in OPERATORS:
            yield ast.BinOp(left, OPERATORS[type(operator)](), right)
        case ast.Name(name) if name in BUILTINS:
            yield ast.Name(BUILTINS[name], ast.Load())
        case ast.Constant(bool(value)) if not is_condition:
            yield ast.Constant(not value)
        case ast.Constant(int(value)) if isinstance(parent, ast.BinOp | ast.Compare | ast.Slice):
            yield ast.Constant(value + 1)


def _can_be_forgotten(node: ast.AST, parent: ast.AST) -> bool:
    """Return whether this is a statement whose absence the linter would probably not notice."""
    match node:
        case ast.Assign(targets):
            return (
                not isinstance(targets[0], ast.Name) and getattr(parent, "name", "") != "__init__"
            )
        case ast.Return():
            return not isinstance(parent, ast.FunctionDef | ast.AsyncFunctionDef)
    kinds = ast.Expr | ast.AugAssign | ast.Delete | ast.Raise | ast.Break | ast.Continue
    return isinstance(node, kinds)
