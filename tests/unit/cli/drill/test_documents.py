from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import lxml.html
import pytest

from meshlb.cli.drill.chart import LANES_MAX, NAME_CHARACTERS_MAX
from meshlb.cli.drill.documents import ReportFiles, junit_xml
from meshlb.cli.drill.markup import tag
from meshlb.cli.drill.page import ROWS_MAX, VIOLATIONS_MAX, page
from meshlb.cli.drill.report import DrilledCluster, DrilledMember, Report, with_steps_check
from meshlb.cli.exit_codes import CommandUsageError
from meshlb.testbed.judgement import Outages, SessionRecord
from tests.unit.testbed.drill_records import in_a_fault, lost, report, states, stayed

MARKUP = '</title><script>alert("&")</script>]]>'


def finished(*records: SessionRecord, name: str = "lb-1", problem: str = "") -> Report:
    """The report of a drill in which two nodes saw lb-3 die; `name` is that of the first."""
    recorder = in_a_fault()
    recorder.record_states(name, states(name), 105.0)
    for node in (name, "lb-2"):
        recorder.record_states(node, states(node, member="dead"), 106.0)
    recorder.record_outcome("unanswered", 106.0, 106.0)
    found = replace(
        report(*records, outages=Outages()),
        started_at="2026-01-02T03:04:05.000+00:00",
        cluster=DrilledCluster(name="shop", members=[DrilledMember(name, "", "0.2.0", "alive")]),
        timeline=recorder.timeline(110.0),
    )
    return with_steps_check(found, problem)


def test_the_page_has_the_verdict_the_circumstances_and_the_events() -> None:
    passed, failed = (lxml.html.fromstring(page(finished(each))) for each in (stayed(), lost()))
    assert passed.xpath("//*[@id='verdict']/strong/text()") == ["Passed"]
    assert failed.xpath("//*[@id='verdict']/strong/text()") == ["Failed"]
    for words in ("2026-01-02 03:04:05 UTC", "cluster shop", "0.2.0", "at most 10 s", "fault, 5 s"):
        assert words in passed.text_content()
    (row,) = passed.xpath("//tr[td='lb-3 is dead']")
    assert [cell.text for cell in row] == ["6.0 s", "03:04:11", "lb-3 is dead", "lb-1, lb-2"]
    assert passed.xpath("//svg/rect[@class='span bad']/title/text()") == [
        "lb-3: dead from 6.0 s to 10.0 s"
    ]


def test_the_page_loads_nothing_and_names_stay_text() -> None:
    found = replace(finished(stayed(), name=MARKUP, problem=MARKUP), title=f"{MARKUP}\0\udc80")
    text = page(found)
    parsed = lxml.html.fromstring(text)
    assert parsed.xpath("//script | //@src | //@href") == ["data:,"]
    assert "url(" not in text
    assert parsed.findtext(".//h1") == rf"{MARKUP}\x00\udc80"
    suite = ElementTree.fromstring(junit_xml(found)).find("testsuite")
    assert suite is not None
    assert suite.get("name") == rf"{MARKUP}\x00\udc80"


def test_a_large_cluster_is_cut_short_with_its_trouble_first() -> None:
    recorder = in_a_fault()
    backends = {("backend", f"b{number:03}"): "up" for number in range(ROWS_MAX + 3)}
    recorder.record_states("lb-4", {**states("lb-4"), **backends, ("backend", "z"): "down"}, 106.0)
    cluster = DrilledCluster(backends={name: "" for _, name in backends})
    found = replace(finished(stayed()), timeline=recorder.timeline(110.0), cluster=cluster)
    parsed = lxml.html.fromstring(page(found))
    labels = parsed.xpath("//svg/text/text()")
    assert labels[labels.index(f"Backends ({LANES_MAX} of 105)") + 1] == "z"
    assert parsed.xpath("//td[.='and 3 more']")


def test_junit_has_a_test_case_for_each_check() -> None:
    suites = ElementTree.fromstring(junit_xml(finished(stayed(), lost())))
    assert (suites.get("tests"), suites.get("failures")) == ("5", "1")
    assert len(suites.findall("testsuite/testcase")) == 5
    (case,) = suites.findall("testsuite/testcase[failure]")
    assert case.get("name") == "Every session is served in the end"
    assert case[0].get("message") == "1 of 2 sessions were not served again"


@pytest.mark.parametrize(
    "address",
    [
        "http://ann:hunter2@10.0.0.1/",
        "ann:hunter'2@x@10.0.0.1:7900",
        "http://10.0.0.1/a?key=it's@hunter2",
        "http://10.0.0.1/a;jsessionid=hunter2",
        "http://10.0.0.1?key=a@hunter2",
    ],
)
def test_logins_and_parameters_of_addresses_stay_out_of_the_files(
    address: str, tmp_path: Path
) -> None:
    files = tmp_path / "drill.html", tmp_path / "drill.xml"
    found = finished(stayed(), problem=f"{address}: cannot be reached")
    ReportFiles(*files, admins=[address]).write(
        replace(found, errors={f"{address}: status 500": 1})
    )
    for file in files:
        assert "10.0.0.1" in file.read_text()
        assert "hunter" not in file.read_text()


def test_a_file_that_cannot_be_written_does_not_prevent_the_other(tmp_path: Path) -> None:
    documents = ReportFiles(tmp_path / "missing" / "drill.html", tmp_path / "drill.xml", admins=[])
    with pytest.raises(CommandUsageError, match=r"drill\.html: No such file"):
        documents.write(finished(stayed()))
    assert (tmp_path / "drill.xml").exists()


def test_text_around_an_element_stays_text() -> None:
    assert list(tag("p", "<b>", tag("br"), "&").itertext()) == ["<b>", "&"]


def test_the_chart_has_few_lanes_with_short_names() -> None:
    recorder = in_a_fault()
    backends = {
        ("backend", "#" * 2 * NAME_CHARACTERS_MAX + str(n)): "down" for n in range(2 * LANES_MAX)
    }
    recorder.record_states("lb-4", {**states("lb-4"), **backends}, 106.0)
    parsed = lxml.html.fromstring(
        page(replace(finished(stayed()), timeline=recorder.timeline(110.0)))
    )
    names = [label for label in parsed.xpath("//svg/text/text()") if "#" in label]
    assert len(names) == LANES_MAX
    assert max(map(len, names)) <= NAME_CHARACTERS_MAX + 1


def test_the_page_lists_few_kinds_of_violations() -> None:
    found = finished(lost())
    kinds = [replace(found.violations[0], what=f"odd {n}") for n in range(VIOLATIONS_MAX + 1)]
    parsed = lxml.html.fromstring(page(replace(found, violations=kinds)))
    assert len(parsed.xpath("//td[starts-with(., 'odd ')]")) == VIOLATIONS_MAX
