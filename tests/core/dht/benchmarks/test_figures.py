"""The measured figures in the documentation, and the program that regenerates them."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from bench import figures, pages
from bench.machine import provenance

LABEL = re.compile(
    r"^(?:\*|<!-- )Measured with version (\d+)\.(\d+)\.\S+ on [\d-]+: ([^;\n]+).*\.(?:\*| -->)\n\n\Z", re.MULTILINE
)


def _minor_version(block: str) -> tuple[int, int] | None:
    label = LABEL.search(block)
    return label and (int(label[1]), int(label[2]))


def test_every_block_has_exactly_one_generator() -> None:
    generated = [name for benchmark in figures.BENCHMARKS.values() for name in benchmark.blocks]
    assert sorted(block[1] for _, block in pages.blocks(pages.ROOT)) == sorted(generated)


def test_every_block_was_measured_with_this_minor_version() -> None:
    current = _minor_version(f"*{provenance()}*\n\n")
    assert current is not None
    stale = {block[1] for _, block in pages.blocks(pages.ROOT) if _minor_version(block[2]) != current}
    names = [name for name, benchmark in figures.BENCHMARKS.items() if stale.intersection(benchmark.blocks)]
    assert not stale, f"run `make figures ARGS=--only={','.join(names)}` on an idle machine"


def test_every_block_comes_from_the_same_processor() -> None:
    """A page shows only its first label, which therefore has to hold for the others."""
    assert len({LABEL.search(block[2])[3] for _, block in pages.blocks(pages.ROOT)}) == 1


def test_only_the_first_block_of_a_page_shows_its_label(tmp_path: Path) -> None:
    (tmp_path / "README.md").write_text("".join(f"<!-- figures: {name} -->\n<!-- /figures -->\n" for name in "ab"))
    for name in "ab":
        pages.write(tmp_path, name, "table", "Label.")

    assert [block[2].splitlines()[3] for _, block in pages.blocks(tmp_path)] == ["*Label.*", "<!-- Label. -->"]


@pytest.mark.parametrize(("value", "shown"), [(24_949, "25,000"), (9.96, "10"), (2, "2.0"), (0.0304, "0.030")])
def test_figures_have_two_significant_digits(value: float, shown: str) -> None:
    assert pages.two_digits(value) == shown


def test_a_block_is_replaced_wherever_it_is_and_gets_a_label(tmp_path: Path) -> None:
    (tmp_path / "docs").mkdir()
    (tmp_path / "README.md").write_text("<!-- figures: a -->\nkept\n<!-- /figures -->\n")
    page = tmp_path / "docs" / "page.md"
    page.write_text("before\n<!-- figures: b -->\nold\n<!-- /figures -->\nafter\n")
    for _ in range(2):
        pages.write(tmp_path, "b", "new\n", "Measured with version 1.2.3 on 2026-01-01: a machine.")
    (_, kept), (_, written) = pages.blocks(tmp_path)
    assert kept[2] == "kept\n"
    assert _minor_version(kept[2]) is None
    assert written[2].startswith("\nnew\n\n*")
    assert _minor_version(written[2]) == (1, 2)
    assert page.read_text() == f"before\n{written[0]}\nafter\n"
    with pytest.raises(LookupError, match="figures: c -->; got 0"):
        pages.write(tmp_path, "c", "new")


def test_a_failed_benchmark_fails_the_run_but_not_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    programs = {"fails": "exit(3)", "hangs": "import time; time.sleep(600)", "works": "open('ran', 'w').close()"}
    for name, code in programs.items():
        (tmp_path / f"{name}.py").write_text(code)
    monkeypatch.setattr(pages, "ROOT", tmp_path)
    benchmarks = {name: figures.Benchmark(name, "", "", (), 0.1 if name == "hangs" else 60) for name in programs}
    assert figures.run_all(benchmarks, tmp_path, smoke=False) == 1
    assert (tmp_path / "ran").exists()
    assert "make figures ARGS=--only=fails,hangs\n" in capsys.readouterr().out
    assert figures.run_all({"works": benchmarks["works"]}, tmp_path, smoke=False) == 0
