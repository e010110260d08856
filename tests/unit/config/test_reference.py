from meshlb.config import reference


def test_every_option_has_a_chapter_with_a_meaning() -> None:
    chapters = reference.render().split("\n### ")[1:]
    assert len(chapters) > 30
    for chapter in chapters:
        name, _, rest = chapter.partition("\n\n")
        assert not rest.startswith("- Allowed"), f"{name} has no meaning"


def test_code_in_a_docstring_stays_code() -> None:
    code = '```toml\n[[listener.routes]]\npath = "/admin"\n```'
    assert reference.unwrap_paragraphs(f"Two\nlines.\n\n{code}") == f"Two lines.\n\n{code}"
