"""List options, as people write them who know other programs."""

from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.config import ALL_OPTIONS, absent_disks, load, to_ini


@pytest.fixture(params=["file", "environment", "-o"])
def read(request, tmp_path):
    def read(name, text):
        option, file = ALL_OPTIONS[name], tmp_path / "node.ini"
        lines = text.replace("\n", "\n  ")
        file.write_text(f"[{option.section}]\n{option.key} = {lines}\n" if request.param == "file" else "")
        overrides = [f"cluster.secret={'s' * 32}", *[f"{name}={text}"] * (request.param == "-o")]
        config = load(file, overrides, {option.variable: text} if request.param == "environment" else {})
        file.write_text(to_ini(config))
        assert load(file, overrides[:1], {}).value(option) == config.value(option)
        return config.value(option)

    return read


@pytest.mark.trouble
@pytest.mark.parametrize("text", [
    "/m/d1, /m/d2", "/m/d1 /m/d2", "/m/d1\t /m/d2", "/m/d1;/m/d2", "/m/d1; /m/d2;", "/m/d1,\n/m/d2,",
    '"/m/d1", "/m/d2"',
    "'/m/d1' '/m/d2'", '"/m/d1, /m/d2"', '"/m/d1 /m/d2"', "[/m/d1, /m/d2]", '["/m/d1","/m/d2"]', "(/m/d1 /m/d2)",
    """'["/m/d1", "/m/d2"]'""", "- /m/d1\n- /m/d2", "/m/d1, \\\n/m/d2", "/m/d{1...2}", "/m/d{1..2}", "/m/{d1,d2}",
    '"/m/d{1...2}"', "/{m...m}/d{1...2}/", "\u201c/m/d1\u201d \u201c/m/d2\u201d",
])
def test_spellings_of_two_disks(read, text):
    assert read("storage.disks", text) == (Path("/m/d1"), Path("/m/d2"))


@pytest.mark.trouble
@pytest.mark.parametrize(("text", "paths"), [
    ("[]", []), ("/a\\", ["/a\\"]),
    ('""', []), ("/d{08...10}/p", ["/d08/p", "/d09/p", "/d10/p"]),
    ("/{a...b}{9...10}", ["/a9", "/a10", "/b9", "/b10"]),
    ("/m/My Disk/p /m/Bob's (2)", ["/m/My Disk/p", "/m/Bob's (2)"]), ("/m/a;b, /m/c[1]?", ["/m/a;b", "/m/c[1]?"]),
])
def test_ranges_and_the_odd_names_of_absent_disks(read, text, paths):
    assert read("storage.disks", text) == tuple(map(Path, paths))


@pytest.mark.trouble
@pytest.mark.parametrize("name", ["a ", "a;", "d{1...2}", "d{1-2}", "*", "a #1", "a ;b", "c:", "a 'b'", "[ab]"])
def test_a_mount_point_that_exists_keeps_its_odd_name(read, tmp_path, name):
    (tmp_path / name).mkdir()
    (tmp_path / "a/p").mkdir(parents=True)
    assert read("storage.disks", f"{tmp_path}/{name}/p, /m") == (tmp_path / name / "p", Path("/m"))


@pytest.mark.trouble
@pytest.mark.parametrize(("text", "cause"), [
    ("TMP/d*", "is a pattern.*matches TMP/d1, TMP/d2$"), ("TMP/d[1-2]", "is a pattern"), ("TMP/d?", "is a pattern"),
    ("/m/*/p", "matches nothing"), ("/d{1-4}", "{1-4} in .* is not a range"), ("/d{4...1}", "is not a range"),
    ("/d{1....4}", "is not a range"), ("/d{1...4", "is not a range"), ("/d{1...999999999}", "more than 1024"),
    ("/d" + "{1...9}" * 9, "more than 1024"), ("/a:/b", "does not separate"), ('"/a, /b', "is not closed"),
    ("[/a, /b", "is not closed"), ("/a # /b", "a comment"), ("/a ; /b", "a comment"), ("/a, # /b", "a comment"),
    ("http://n{1...4}/d{1...2}", "http: is not a valid path prefix"), ("/a ${D}/b, $D/c", "is not expanded"),
    ('"TMP/x,y", "/b"', "has a comma"),
])
def test_what_is_not_understood_is_refused_with_its_cause(read, tmp_path, text, cause):
    for name in ("d1", "d2", "x,y"):
        (tmp_path / name).mkdir()
    with pytest.raises(errors.ConfigError, match=f"storage.disks: .*{cause.replace('TMP', str(tmp_path))}"):
        read("storage.disks", text.replace("TMP", str(tmp_path)))


@pytest.mark.trouble
@pytest.mark.parametrize("form", ["A B", "A, B", "A;B", "A; B", "A\nB", '"A", "B"', "'A B'", '["A","B"]', "- A\n- B"])
@pytest.mark.parametrize(("name", "first", "second"), [
    ("cluster.seeds", "[::1]:1", "b:2"), ("gateway.trusted_proxies", "10.0.0.0/8", "::1/128"),
    ("gateway.names", "a.org", "b.org"), ("s3.domains", "a.org", "b.org"), ("s3.website_domains", "a.org", "b.org"),
])
def test_other_lists(read, form, name, first, second):
    assert read(name, form.replace("A", first).replace("B", second)) in ((first, second), f"{first} {second}")
    with pytest.raises(errors.ConfigError, match="a comment"):
        read(name, f"{first} ; {second}")


def test_ranges_and_patterns_of_hosts(read):
    assert read("cluster.seeds", "n{1...2}:1 {a,b}:2") == ("n1:1", "n2:1", "a:2", "b:2")
    with pytest.raises(errors.ConfigError, match=r"without a scheme, a port or a \*"):
        read("s3.domains", "*.example.org")


@pytest.mark.parametrize("text", [
    "a http://a/x;y; b discard", '["a http://a/x;y", "b discard"]', '- a "http://a/x;y"\n- b discard',
])
def test_webhooks(read, text):
    assert [it[:2] for it in read("s3.webhooks", text)] == [("a", "http://a/x;y"), ("b", "discard")]


def test_absent_disks_are_named(tmp_path):
    (tmp_path / "file").touch()
    file, several = absent_disks(load(None, [f"storage.disks={tmp_path}, {tmp_path}/file, {tmp_path}/a b"], {}))
    assert file == f"storage.disks: {tmp_path}/file: it is not a directory"
    assert f"{tmp_path}/a b: it does not exist" in several and "by commas" in several
