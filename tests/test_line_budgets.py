"""The check of the packages' sizes."""

from tests.line_budgets import count_lines, list_excesses


def test_only_packages_beyond_their_budget_are_named(tmp_path):
    for name, lines in {"a.py": 1, "full/a.py": 2, "over/a.py": 2, "over/deep/b.py": 1, "new/a.py": 1}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("pass\n" * lines)
    assert list_excesses(count_lines(tmp_path), {"manyhands": 1, "full": 2, "over": 2}) == [
        "new has 1 lines, and a budget of 0.",
        "over has 3 lines, and a budget of 2.",
    ]
