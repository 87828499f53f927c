"""The console's dialogs that move and edit things, in Debian's Chromium."""

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("selenium")

from tests.cluster import buckets
from tests.cluster.console.console_page import DIALOG, MARKUP, Page, driver, node, page, pytestmark, s3  # noqa: F401

# ruff: noqa: F811 - the fixtures are imported


def test_details_and_the_preview_follow_a_restore_and_edits(page: Page, s3: Any) -> None:
    page.open("buckets")
    page.press("Create bucket")
    page.fill(name="drawings")
    page.element("[name=versioning]").click()
    page.finish()
    for width in (7, 700):
        image = f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="7"/>'.ljust(100 + width)
        s3.put_object(Bucket="drawings", Key="a.svg", Body=image, ContentType="image/svg+xml")
    page.open("files?path=s3://drawings/&file=s3://drawings/a.svg")
    page.press("Details and versions", "#preview")
    page.wait_text(".facts", "800 bytes")
    page.wait_text("#tags", "None")
    page.element("[title='Restore this version']").click()
    page.wait_text("dialog > .facts", "107 bytes")
    script = "return document.querySelector('.stage img')?.naturalWidth"
    page.wait(lambda: page.driver.execute_script(script) == 7, "the restored image")
    page.press("Edit: Tags", DIALOG)
    page.fill(name0="note", value0=MARKUP)
    page.submit()
    page.wait_text("#tags", MARKUP)
    page.press("Edit: Metadata", DIALOG)
    page.press("Add", DIALOG)
    page.fill(value0="text/plain", name1="x-amz-meta-camera", value1="front door")
    page.submit()
    page.wait_text("dialog > .facts", "text/plain")
    assert s3.head_object(Bucket="drawings", Key="a.svg")["Metadata"] == {"camera": "front door"}
    s3.delete_object(Bucket="drawings", Key="a.svg")
    page.wait_text("dialog > .facts", "removed")


def test_a_bucket_is_offered_and_its_files_are_renamed_and_moved(page: Page, s3: Any) -> None:
    page.open("files")
    page.wait_text("#pin-note", "S3 clients do not see")
    page.press("Use a bucket")
    page.fill(bucket="papers")
    page.finish()
    for key in ("a", "b", "old/b"):
        s3.put_object(Bucket="papers", Key=key, Body=key)
    page.press("Rename or move: a")
    assert not page.all("#pin-note")
    page.fill(name="b")
    page.submit()
    page.wait_text("dialog .error", "already exists")
    page.fill(name="c")
    page.finish()
    for name in "cb":
        page.element(f"[aria-label='Select: {name}']").click()
    page.press("Move")
    page.press("old", DIALOG)
    page.submit()
    page.wait_text(".loss", "1 file stays")
    rule = {"Status": "Enabled", "Filter": {"Prefix": "old/"}, "Expiration": {"Days": 3}}  # unknown to the dry run
    s3.put_bucket_lifecycle_configuration(Bucket="papers", LifecycleConfiguration={"Rules": [rule]})
    page.submit()
    page.wait_text("body", "will delete moved objects in 3 days")
    assert [it["Key"] for it in s3.list_objects_v2(Bucket="papers")["Contents"]] == ["b", "old/b", "old/c"]


def test_every_example_of_the_editors_is_valid(page: Page, s3: Any) -> None:
    s3.create_bucket(Bucket="assets")
    page.open("buckets/assets")
    for label, warning in (("Edit: CORS", "any website"), ("Edit policy: Access", "assets/public/*, without a key")):
        page.press(label)
        editor = page.element("textarea")
        for example in page.all(".templates button"):
            example.click()
        page.driver.execute_script(
            "const [it, key] = arguments; it.value = it.value.replace('ACCESS_KEY', key);"
            "it.dispatchEvent(new Event('input'))", editor, buckets.ACCESS,
        )
        page.submit()
        page.confirm(warning)
    page.wait_text("#cors", "2 rules")
    assert len(json.loads(s3.get_bucket_policy(Bucket="assets")["Policy"])["Statement"]) == 4


@pytest.mark.skipif(not shutil.which("restic"), reason="apt-get install restic")
def test_the_lines_of_the_key_for_restic_make_a_backup(page: Page, s3: Any, tmp_path: Path) -> None:
    page.open("keys")
    page.press("Key for restic")
    page.submit()
    lines = page.copyable("Lines to paste")
    (key,) = (it for it in buckets.listed_keys(page.node) if it["access_key"] in lines)
    assert (key["role"], key["bucket"]) == ("restic", "backups") and "s3:http://127.0.0.1:" in lines
    env = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "AWS_EC2_METADATA_DISABLED": "true"}
    script = f"export RESTIC_PASSWORD=p\n{lines}\necho content | restic backup --stdin"
    subprocess.run(["sh", "-ec", script], env=env, timeout=120, check=True)
    folders = {it["Key"].split("/")[1] for it in s3.list_objects_v2(Bucket="backups")["Contents"]}
    assert "snapshots" in folders and "locks" not in folders
