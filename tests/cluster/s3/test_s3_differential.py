"""Compares a node with MinIO's recorded responses. `make check` compares many more sequences with a real MinIO."""

import html
import re
from collections.abc import Iterator
from typing import Any

import pytest

from devtools.differential import sessions
from devtools.differential.comparison import compare, recorded
from devtools.differential.known import AVOIDED, KNOWN, SESSIONS
from devtools.differential.transcripts import Exchange
from tests.cluster.buckets import serving

RECORDED = recorded()

pytestmark = pytest.mark.trouble


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with serving(tmp_path_factory.mktemp("differential")) as cluster:
        yield int(cluster[0].options["s3.listen"].rpartition(":")[2])


def test_every_difference_from_minio_is_listed(port: int) -> None:
    results = {seed: compare(port, f"seed-{seed}", steps) for seed, steps in RECORDED.items()}
    unknown = [f"seed {seed}, {difference}" for seed, result in results.items() for difference in result.unknown]
    assert not unknown, "\n".join(unknown)
    assert sum(result.is_complete for result in results.values()) > len(results) / 2


def test_every_difference_in_sessions_is_listed(port: int) -> None:
    assert sessions.unknown_differences(sessions.outcomes(port), sessions.recorded()) == []


def test_other_content_is_a_difference(port: int) -> None:
    number, seed = min((number, seed) for seed, steps in RECORDED.items()
                       for number, step in enumerate(steps) if "body" in step.fields)
    steps = RECORDED[seed]
    changed = Exchange(steps[number].request, steps[number].fields | {"body": "other"})
    result = compare(port, "changed", [*steps[:number], changed])
    assert [(difference.step, difference.field) for difference in result.unknown] == [(number, "body")]


def texts(model: Any) -> Iterator[str]:
    for name, value in model.items():
        if isinstance(value, dict):
            yield from texts(value)
        elif name == "documentation":
            yield " ".join(html.unescape(re.sub("<[^>]+>", "", value)).split())


@pytest.mark.slow  # Amazon may reword a sentence any day, which should not fail CI
def test_the_quotations_are_amazons() -> None:
    loader = pytest.importorskip("botocore.loaders").Loader()
    reference = "\n".join(text for it in ("s3", "sts") for text in texts(loader.load_service_model(it, "service-2")))
    quotations = [*(row.quotation for row in KNOWN + SESSIONS), *AVOIDED.values()]
    assert [quotation for quotation in quotations if quotation not in reference] == []
    assert all(row.quotation or row.note for row in KNOWN + SESSIONS)
