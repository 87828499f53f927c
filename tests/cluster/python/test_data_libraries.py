"""The libraries of the extra `data` read and write pins."""

import importlib

import pytest

from p2pfs import Client
from tests.cluster.operations.documented_commands import code_blocks
from tests.doc_pages import read_page

pytestmark = pytest.mark.slow


def load(*names):
    return map(importlib.import_module, names)  # late, since CI collects this file without them


@pytest.fixture
def table():
    (pandas,) = load("pandas")
    return pandas.DataFrame({"x": range(200_000), "part": [0, 1] * 100_000})


def test_numpy_and_pandas_write_to_an_open_file(client, top, table):
    numpy, pandas = load("numpy", "pandas")
    values = numpy.asfortranarray(numpy.random.default_rng(0).random((600, 600)))
    with client.open(top, "wb") as file:
        numpy.save(file, values)
    assert (numpy.load(client.open(top)) == values).all()
    with client.open(top, "wb") as file:
        numpy.savez(file, values=values)
    assert (numpy.load(client.open(top))["values"] == values).all()
    with client.open(top, "wb") as file:
        table.to_parquet(file)
    assert pandas.read_parquet(client.open(top)).equals(table)


@pytest.mark.parametrize(("kind", "suffix"), [("parquet", "parquet"), ("csv", "csv"), ("csv", "csv.gz")])
def test_pandas(fs, top, table, kind, suffix):
    (pandas,) = load("pandas")
    getattr(table, f"to_{kind}")(url := f"p2pfs://{top}/table.{suffix}", index=False)
    assert getattr(pandas, f"read_{kind}")(url).equals(table)


def test_pandas_stores_nothing_if_it_fails_midway(fs, top):
    class Bad:
        def __str__(self):
            raise KeyError

    (pandas,) = load("pandas")
    with pytest.raises(KeyError):
        pandas.DataFrame({"x": [1, 2, Bad()]}).to_csv(f"p2pfs://{top}", chunksize=1)
    assert not fs.exists(top)


def test_pyarrow_datasets(fs, client, top, table):
    pyarrow, dataset, pandas = load("pyarrow", "pyarrow.dataset", "pandas")
    options = {"format": "parquet", "partitioning": ["part"], "partitioning_flavor": "hive"}
    for _ in range(2):
        dataset.write_dataset(
            pyarrow.table(table), f"{top}/a", filesystem=fs, existing_data_behavior="delete_matching", **options
        )
    dataset.write_dataset(pyarrow.table(table), "local", **options)
    for root in (f"{top}/a", client.store("local", name=f"{top}/b").name, str(client.stat(f"{top}/b").cid)):
        found = dataset.dataset(root, filesystem=fs, partitioning="hive")
        assert found.to_table(filter=dataset.field("part") == 1).num_rows == 100_000
        assert pandas.read_parquet(f"p2pfs://{root}").x.sum() == table.x.sum()


def test_polars(fs, top):
    polars, dataset = load("polars", "pyarrow.dataset")
    table = polars.DataFrame({"x": range(200_000)})
    with fs.open(f"{top}/a.parquet", "wb") as file:
        table.write_parquet(file)
    with fs.open(f"{top}/a.parquet") as file:
        assert polars.read_parquet(file).equals(table)
    assert polars.scan_pyarrow_dataset(dataset.dataset(top, filesystem=fs)).collect().equals(table)


@pytest.mark.filterwarnings("ignore:Consolidated metadata")
def test_xarray_with_zarr(fs, client, top):
    numpy, xarray = load("numpy", "xarray")
    data = xarray.Dataset({"t": (("y", "x"), numpy.random.default_rng(0).random((60, 60)))}).chunk(20)
    (data * 2).chunk(10).to_zarr(url := f"p2pfs://{top}/a.zarr")
    data.to_zarr(url, mode="w")
    assert xarray.open_zarr(url).equals(data)
    data.to_zarr(url, append_dim="y")
    assert xarray.open_zarr(url).equals(xarray.concat([data, data], "y"))
    data.to_zarr("local")
    assert xarray.open_zarr(f"p2pfs://{client.store('local', name=f'{top}/b.zarr').name}").equals(data)


def test_dask(fs, top, table):
    (frames,) = load("dask.dataframe")
    frames.from_pandas(table, npartitions=4).to_parquet(f"p2pfs://{top}/a")
    assert frames.read_parquet(f"p2pfs://{top}/a").compute().equals(table)
    frames.from_pandas(table[:10], npartitions=2).to_parquet(f"p2pfs://{top}/a", overwrite=True)
    assert frames.read_parquet(f"p2pfs://{top}/a").compute().equals(table[:10])
    frames.from_pandas(table, npartitions=3).to_csv(f"p2pfs://{top}/b/*.csv", index=False)
    parts = frames.read_csv(f"p2pfs://{top}/b/*.csv", blocksize=300_000)
    assert parts.x.sum().compute(scheduler="processes", num_workers=2) == table.x.sum()


def test_the_examples_of_the_manual_run(fs, table):
    modules = {it.__name__: it for it in load("fsspec", "pandas", "pickle")}
    names = modules | {"Client": Client, "model": [1.0], "lines": ["a", "b"], "table": table}
    for example in code_blocks(read_page("SCRIPTING.md"), "python")[1:]:
        exec(example.replace("@2026-", "@2200-"), names)
    assert names["texts"] == {"nlp/a.txt": b"one", "nlp/b.txt": b"two", "nlp/log.txt": b"ab"}
    assert names["table"].equals(table) and modules["pickle"].loads(fs.cat("nlp/model.pt")) == [1.0]


def test_pandas_adds_a_part_to_a_stored_directory(fs, client, top, tmp_path):
    (pandas,) = load("pandas")
    (tmp_path / "corpus").mkdir()
    pandas.DataFrame({"n": [3]}).to_parquet("corpus/part-3.parquet")
    first = client.store("corpus", name=top)
    pandas.DataFrame({"n": [4]}).to_parquet(f"p2pfs://{top}/part-4.parquet")
    assert list(pandas.read_parquet(f"p2pfs://{top}")["n"]) == [3, 4]
    assert [(change.change, change.path) for change in client.diff(first.cid, top)] == [("added", "part-4.parquet")]
    assert [pin.name for pin in client.pins(pattern=f"{top}*")] == [top, top]
