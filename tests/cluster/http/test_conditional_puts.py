"""Of several PUTs with the same condition one wins, through whichever nodes."""

import os
from concurrent.futures import ThreadPoolExecutor

from devtools.harness.cluster import Cluster
from tests.cluster.http.api_client import Api


def test_one_put_wins_across_nodes(tmp_path):
    def put(api):
        return api.request("PUT", "files/lock", os.urandom(9), **condition)

    with Cluster(tmp_path, 2, gateway__listen="127.0.0.1:0") as cluster, ThreadPoolExecutor(6) as pool:
        apis, condition = [Api(node) for node in cluster], {"If_None_Match": "*"}
        for _ in range(5):
            responses = sorted(pool.map(put, apis * 3), key=lambda response: response.status)
            assert [response.status for response in responses] == [201, *[412] * 5]
            condition = {"If_Match": responses[0].headers["ETag"]}
