from counter import count_visit


def test_visit_counts_once_when_its_response_is_lost(a3_cluster):
    assert count_visit(a3_cluster.addresses) == 1
    with a3_cluster.drop(1):
        number = count_visit(a3_cluster.addresses)
    visits = a3_cluster.connect().get("visits", consistency="linearizable").json()
    assert (number, visits) == (2, 2), "two visits must count as two"


def test_visit_counts_when_its_request_is_lost(a3_cluster):
    a3_cluster.kill(1)
    assert count_visit(a3_cluster.addresses) == 1
