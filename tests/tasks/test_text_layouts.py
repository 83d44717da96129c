"""Texts as they are published: in labelled lines, in a folder for each class, and as messages in a table."""

import json
import logging
from pathlib import Path
from typing import Any

import duckdb
import pytest

from murmur.clients.agent.failure_report import describe
from murmur.protocol.errors import OperatorError
from murmur.tables.read import read_table
from murmur.tasks.chat import Chat
from murmur.tasks.reading.problems import Problems
from murmur.tasks.texts import Texts

TEXTS = ['"Fever, chills', "a cough ; no pain", 'one, two, "three"', "rest"]


def read(folder: Path, content: str, **options: Any) -> list[tuple[str, int]]:
    (folder / "a.txt").write_text(content)
    task = Texts(file=str(folder / "a.txt"), classes=["hot", "wet"], **options)
    problems = Problems()
    cases = task._listed_cases(problems)  # pyright: ignore[reportPrivateUsage]: the examples would need a base
    pairs = [(case.cells["text"], target) for case, target in task.read_targets(cases, problems)]
    problems.raise_if_any(with_names=True)
    return pairs


@pytest.mark.parametrize("options", [{}, {"columns": {"label": 1, "text": 2}}])
@pytest.mark.parametrize("form", ["{} {}\n", "{}:Wet {}\n", "__label__{} {}\r\n", "###17\n{}\t{}\n\n", "{}\t{}\n"])
def test_lines_are_read_with_their_commas_and_quotation_marks(tmp_path: Path, form: str, options: dict[str, Any]):
    content = "".join(form.format(("hot", "wet")[number % 2], text) for number, text in enumerate(TEXTS))
    assert read(tmp_path, content, **options) == [(text, number % 2) for number, text in enumerate(TEXTS)]


def test_commas_do_not_split_the_lines_of_fasttext(tmp_path: Path):
    assert read(tmp_path, "__label__hot a, b\n__label__wet c, d\n", label=1, text=2) == [("a, b", 0), ("c, d", 1)]


@pytest.mark.parametrize(
    ("header", "options"),
    [("Title,body,label\n", {"text": ["title", "body"]}), ("", {"columns": {"text": [1, 2], "label": 3}})],
)
def test_several_columns_of_text_are_joined(tmp_path: Path, header: str, options: dict[str, Any]):
    assert read(tmp_path, f"{header}a,b c,hot\n,d,wet\ne,f,hot\n", **options) == [("a\nb c", 0), ("d", 1), ("e\nf", 0)]


def test_a_table_with_other_names_is_not_taken_for_lines(tmp_path: Path):
    with pytest.raises(OperatorError, match="has no column 'text'; it has kind, note"):
        read(tmp_path, "kind\tnote\n" + "hot\ta b\n" * 9)


def test_a_message_names_no_header_that_the_file_lacks(tmp_path: Path):
    with pytest.raises(OperatorError, match="row 5 has 3 cells, most rows 2"):
        read(tmp_path, "hot,a\n" * 4 + "wet,b,c\n", label=1, text=2)


def test_a_file_with_tabs_may_have_lone_quotation_marks(tmp_path: Path):
    (tmp_path / "a.tsv").write_text('id\ttext\tlabel\n1\t"a\thot\n2\tb\twet\n3\tsays "c" d\thot\n')
    assert read_table(tmp_path / "a.tsv").columns["text"] == ['"a', "b", 'says "c" d']


def test_each_text_can_be_a_file_in_the_folder_of_its_class(tmp_path: Path):
    for name in ("README", "train/urls.txt", "train/hot/1.txt", "train/unsup/2.txt", "test/wet/3"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(f"Größe für {name}".encode("cp1252"))
    cases = Texts(classes=["hot", "wet"]).folder_cases(str(tmp_path), Problems())
    assert [(case.cells["split"], case.cells["label"], case.cells["text"]) for case in cases] == [
        ("test", "wet", "Größe für test/wet/3"),
        ("train", "hot", "Größe für train/hot/1.txt"),
    ]


@pytest.mark.parametrize("name", ["a.parquet", "a.csv"])
def test_a_table_can_have_a_column_of_messages(tmp_path: Path, name: str):
    messages = [{"role": "user", "content": 'It\'s "hot",\n  why?'}, {"role": "assistant", "content": "发烧"}]
    value = messages if name == "a.parquet" else json.dumps(messages)
    with duckdb.connect() as connection:
        connection.execute(f"COPY (SELECT 1 AS id, ? AS messages) TO '{tmp_path / name}'", [value])
    (case,) = Chat().table_cases(str(tmp_path / name), Problems(), "")
    assert case.cells["messages"] == messages


@pytest.mark.parametrize(("texts", "labels"), [("{}_text.txt", "{}_labels.txt"), ("{}/seq.in", "{}/label")])
@pytest.mark.parametrize("is_whole_path", [True, False])
def test_labels_are_read_from_a_parallel_file(tmp_path: Path, texts: str, labels: str, is_whole_path: bool):
    for split, own_texts, own_labels in (("train", "# a, b\nc\td\n", "hot\nwet"), ("test", "e\r\n\r\n", "wet\r\n")):
        (tmp_path / split).mkdir()
        (tmp_path / texts.format(split)).write_text(own_texts)
        (tmp_path / labels.format(split)).write_text(own_labels)
    label_file = tmp_path / labels.format("train")
    task = Texts(
        file=str(tmp_path / texts.format("train")),
        test_file=str(tmp_path / texts.format("test")),
        label=str(label_file) if is_whole_path else label_file.name,
        classes=["hot", "wet"],
    )
    cases = [case for file in (task.file, task.test_file) for case in task.table_cases(file, Problems(), "")]
    assert [(case.cells["text"], case.cells["label"]) for case in cases] == [
        ("# a, b", "hot"),
        ("c\td", "wet"),
        ("e", "wet"),
    ]


def test_a_parallel_file_of_another_length_is_refused(tmp_path: Path):
    (tmp_path / "labels.txt").write_text("hot\nwet\n")
    with pytest.raises(OperatorError, match=r"a\.txt has 3 lines, but labels\.txt has 2"):
        read(tmp_path, "a\nb\nc\n", label="labels.txt")


def test_test_texts_never_get_the_labels_of_the_training_texts(tmp_path: Path):
    (tmp_path / "labels.txt").write_text("hot\nwet\n")
    (tmp_path / "b.txt").write_text("c\nd\n")
    with pytest.raises(OperatorError, match=r"b\.txt has no file of labels"):
        read(tmp_path, "a\nb\n", label="labels.txt", test_file=str(tmp_path / "b.txt"))


def test_the_cause_of_an_unreadable_table_is_printed_but_not_sent(tmp_path: Path):
    (tmp_path / "a.csv").write_text("text,Miller\na,hot\n")
    with pytest.raises(OperatorError) as caught:
        Texts(file=str(tmp_path / "a.csv"), classes=["hot", "wet"]).examples_of("train")
    assert "has no column label, only text, Miller" in caught.value.detail_with_notes
    assert "Miller" not in str([caught.value.problem(), describe(caught.value, share=True)])


@pytest.mark.parametrize("level", [logging.INFO, logging.WARNING])
def test_a_guess_is_logged_as_a_note_and_never_hidden(caplog: pytest.LogCaptureFixture, level: int):
    problems = Problems()
    problems.assume("each line is a text")
    with caplog.at_level(level):
        problems.log_warnings()
    assert [(record.levelno, record.message) for record in caplog.records] == [(level, "Note: each line is a text")]


def list_cases(file: Path, content: bytes, **options: Any) -> tuple[list[Any], Problems]:
    file.write_bytes(content)
    problems = Problems()
    cases = Texts(file=str(file), classes=["hot", "wet"], **options).table_cases(str(file), problems, "")
    return [case.cells for case in cases], problems


@pytest.mark.parametrize("options", [{}, {"columns": {"text": 1, "label": 2}}])
@pytest.mark.parametrize("separator", "@|;")
def test_a_label_can_end_its_line(tmp_path: Path, separator: str, options: dict[str, Any]):
    texts = [*TEXTS, "#flu a@b.org", "a|b"]
    content = "".join(f"{text}{separator}{('hot', 'wet')[number % 2]}\n" for number, text in enumerate(texts))
    assert read(tmp_path, content, **options) == [(text, number % 2) for number, text in enumerate(texts)]


def test_repeated_first_words_are_not_taken_for_labels_if_the_classes_are_at_the_end(tmp_path: Path):
    assert read(tmp_path, "The sun@hot\nThe rain@wet\n") == [("The sun", 0), ("The rain", 1)]


def test_a_label_at_the_start_comes_first(tmp_path: Path):
    assert read(tmp_path, "hot a@wet\nhot b@wet\n") == [("a@wet", 0), ("b@wet", 0)]


@pytest.mark.parametrize("content", ["1;a;hot\n2;b;wet\n", "note;kind\na;hot\nb;wet\n", "a@hot\nb\nc@wet\n"])
def test_lines_with_more_columns_a_header_or_a_continuation_have_no_final_labels(tmp_path: Path, content: str):
    with pytest.raises(OperatorError, match="has no column"):
        read(tmp_path, content)


@pytest.mark.parametrize("as_lists", [True, False])
def test_a_json_object_can_have_rows_for_each_split(tmp_path: Path, as_lists: bool):
    def rows(text: str) -> list[Any]:
        return [[text, "hot"] if as_lists else {"text": text, "label": "hot"}]

    whole = {"train": rows("a"), "oos_val": rows("b"), "extra": rows("c"), "test": rows("d")}
    options = {"columns": {"text": 1, "label": 2}} if as_lists else {}
    cells, problems = list_cases(tmp_path / "a.json", json.dumps(whole, indent=1).encode(), **options)
    assert [(row["text"], row["split"]) for row in cells] == [("a", "train"), ("b", "validation"), ("d", "test")]
    assert problems.notes == [("a.json: these keys are no split with rows, and are not used: extra", "")]


@pytest.mark.parametrize(
    ("whole", "message"),
    [
        ({"hot": ["a"], "wet": ["b"]}, "valid JSON, but not in a layout"),
        (["a", "b"], "valid JSON, but its rows are neither"),
        ([["a", "hot"], ["b", "c", "wet"]], "row 2 of a.json has 3 values, but the first has 2"),
        ({"train": [{"split": "test"}], "test": [{}]}, "row 1 of a.json is listed under train"),
    ],
)
def test_other_json_is_refused_for_its_layout(tmp_path: Path, whole: Any, message: str):
    with pytest.raises(OperatorError, match=message):
        list_cases(tmp_path / "a.json", json.dumps(whole, indent=1).encode())


@pytest.mark.parametrize(("header", "form"), [("text,label\n", "{},hot\n"), ("", "hot {}\n"), ("", "{}@hot\n")])
def test_only_the_row_with_a_control_character_is_left_out(tmp_path: Path, header: str, form: str):
    content = header + "".join(map(form.format, ["a", "b\x81c", "é"]))
    cells, problems = list_cases(tmp_path / "a.txt", content.encode())
    assert [row["text"] for row in cells] == ["a", "é"]

    problems.tolerate_few_unusable(usable_count=48)
    assert problems.errors
    problems.tolerate_few_unusable(usable_count=49)
    assert not problems.errors and problems.left_out == 1


def read_folder(folder: Path, files: dict[str, str], **options: Any) -> list[tuple[str, int, str]]:
    """The text, the class and any stated split of each case."""
    for name, content in (files | {"README.md": "About the data"}).items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(content)
    task = Texts(folder=str(folder), classes=["hot", "wet"], **options)
    problems = Problems()
    cases = task._listed_cases(problems)  # pyright: ignore[reportPrivateUsage]: the examples would need a base
    targets = [*task.read_targets(cases, problems)]
    problems.raise_if_any(with_names=True)
    assert len({case.number for case in cases}) == len(cases)
    return [(case.cells["text"], target, case.cells.get("split", "")) for case, target in targets]


@pytest.mark.parametrize(
    ("names", "options"),
    [
        (("Hot.csv", "Wet.csv"), {}),
        (("hot/rows.csv", "wet/rows.csv"), {}),
        (("NewsHot-19.csv", "NewsWet-19.csv"), {"label": "News(Hot|Wet)"}),
    ],
)
def test_each_class_may_have_a_table(tmp_path: Path, names: tuple[str, str], options: dict[str, Any]):
    files = dict(zip(names, ("id,title\n1,a\n2,b\n", "id,title\n1,c\n"), strict=True))
    assert read_folder(tmp_path, files, text="title", **options) == [("a", 0, ""), ("b", 0, ""), ("c", 1, "")]


def test_each_split_may_have_a_table_and_one_with_all_rows_is_not_read_again(tmp_path: Path):
    files = {"all.csv": "a,hot\nb,wet\nc,wet\n", "test.csv": "c,wet\n", "train.csv": "a,hot\nb,wet\n"}
    cases = read_folder(tmp_path, {name: f"text,label\n{rows}" for name, rows in files.items()})
    assert cases == [("c", 1, "test"), ("a", 0, "train"), ("b", 1, "train")]


def test_a_table_without_the_column_of_texts_is_never_read_as_one_text(tmp_path: Path):
    with pytest.raises(OperatorError, match="title"):
        read_folder(tmp_path, {"hot.csv": "id,title\n1,a\n", "wet.csv": "id,title\n1,c\n"})


def test_each_class_may_have_one_file_of_lines(tmp_path: Path):
    lines = "".join(f"text {number}\r\n\r\n" for number in range(10))
    cases = read_folder(tmp_path, {"reviews.hot": lines, "reviews.wet": lines}, label=r"\.(hot|wet)$")
    assert cases == [(f"text {number}", target, "") for target in (0, 1) for number in range(10)]


def test_long_documents_stay_whole_and_a_table_beside_them_is_no_data(tmp_path: Path):
    document = "line\n" * 20
    files = {"hot/a.txt": document, "hot/b.txt": document, "wet/c.txt": document, "sources.csv": "file,source\n"}
    assert [text for text, *_ in read_folder(tmp_path, files)] == [document] * 3


def test_any_share_of_rows_may_lack_a_text(tmp_path: Path):
    assert read(tmp_path, "id,text,label\n1,a,hot\n2,,wet\n3,b,wet\n") == [("a", 0), ("b", 1)]


def test_tables_whose_labels_have_another_name_get_their_columns_listed(tmp_path: Path):
    files = {"train.csv": "text,mood\na,hot\n", "test.csv": "text,mood\nb,wet\n"}
    with pytest.raises(OperatorError, match="has no column label, only text, mood"):
        read_folder(tmp_path, files)
    assert read_folder(tmp_path, files, label="mood") == [("b", 1, "test"), ("a", 0, "train")]


@pytest.mark.parametrize("name", ["old", "B.csv", "old/b.csv"])
def test_a_table_is_ignored_by_its_folder_its_name_or_its_path(tmp_path: Path, name: str):
    files = {"a.csv": "text,label\na,hot\nb,wet\n", "old/b.csv": "text,label\nc,wet\n"}
    assert [text for text, *_ in read_folder(tmp_path, files, ignore=[name])] == ["a", "b"]


def test_a_misread_quotation_mark_does_not_cost_its_row(tmp_path: Path):
    misread = "said â€\x9dno"
    assert read(tmp_path, f"text,label\n{misread},hot\nb,wet\n") == [(misread, 0), ("b", 1)]


@pytest.mark.parametrize(("header", "is_read"), [("id,Text,Class labels", True), ("id,Class labels,Text", False)])
def test_a_test_table_of_the_same_layout_may_call_its_labels_otherwise(tmp_path: Path, header: str, is_read: bool):
    (tmp_path / "b.csv").write_text(f"{header}\n3,c,wet\n")
    content = "id,text,label\n1,a,hot\n2,b,wet\n"
    if is_read:
        assert read(tmp_path, content, test_file=str(tmp_path / "b.csv")) == [("a", 0), ("b", 1), ("c", 1)]
    else:
        with pytest.raises(OperatorError, match=r"b\.csv has no column label"):
            read(tmp_path, content, test_file=str(tmp_path / "b.csv"))


def test_xml_is_named_as_the_cause(tmp_path: Path):
    (tmp_path / "a.xml").write_text('<?xml version="1.0"?>\n<pairs/>\n')
    _, problems = Texts(file=str(tmp_path / "a.xml"), classes=["hot", "wet"]).site
    with pytest.raises(OperatorError, match="is XML, which is not read"):
        problems.raise_if_any(with_names=True)
