//! Several operations in one request.

use serde_json::{Value, json};

use crate::harness::Cluster;

fn statuses(response: &Value) -> Vec<u64> {
    response["results"]
        .as_array()
        .unwrap()
        .iter()
        .map(|result| result["status"].as_u64().unwrap())
        .collect()
}

async fn batch(cluster: &Cluster, number: u16, ops: Value) -> Value {
    let response = cluster.at(number).post("/batch", json!({"ops": ops}).to_string()).await;
    assert_eq!(response.status, 200, "{response:?}");
    response.json()
}

#[tokio::test]
async fn each_operation_returns_the_result_of_a_single_request() {
    let cluster = Cluster::of_three().await;
    let ops = json!([
        {"op": "put", "key": "a", "value": "1", "content_type": "text/plain"},
        {"op": "put", "key": "a", "value": "2"},
        {"op": "get", "key": "a"},
        {"op": "delete", "key": "a"},
        {"op": "get", "key": "a"},
        {"op": "put", "key_base64": "/w==", "value_base64": "/wA=", "ttl": "1h", "consistency": "all"},
        {"op": "get", "key": "never"},
    ]);

    let response = batch(&cluster, 1, ops).await;
    assert_eq!(
        statuses(&response),
        [201, 200, 200, 200, 404, 201, 404],
        "in the order given: {response}"
    );
    assert_eq!(
        (&response["ok"], &response["done"], &response["failed"]),
        (&json!(false), &json!(5), &json!(2))
    );

    let results = &response["results"];
    assert_eq!(results[2]["record"]["value"], "2");
    assert_eq!(results[2]["record"]["version"], results[1]["receipt"]["version"]);
    assert_eq!(results[3]["receipt"]["message"], "deleted");
    assert_eq!(
        (&results[4]["problem"]["code"], &results[4]["version"]),
        (&json!("no-such-key"), &results[3]["receipt"]["version"])
    );
    assert_eq!(
        (&results[6]["version"], &results[6]["problem"]["request_id"]),
        (&Value::Null, &Value::Null)
    );
    assert_eq!(
        (&results[5]["receipt"]["key_base64"], &results[5]["receipt"]["consistency"]),
        (&json!("/w=="), &json!("all"))
    );

    let stored = cluster.at(3).get("/kv/%FF").await;
    assert_eq!((stored.status, &stored.body[..]), (200, &[0xff, 0][..]));
    assert!(stored.headers.contains_key("a3-expires-at"));
    let expected = results[5]["receipt"]["version"].as_str().unwrap();
    assert_eq!(stored.headers["a3-version"], expected);
}

#[tokio::test]
async fn each_operation_has_its_own_conditions() {
    let cluster = Cluster::of_three().await;
    let create = json!({"op": "put", "key": "k", "value": "v", "if_none_match": "*", "idempotency_key": "first"});
    let response = batch(&cluster, 1, json!([create])).await;
    assert_eq!(statuses(&response), [201]);
    let version = response["results"][0]["receipt"]["version"].clone();

    let ops = json!([
        create,
        {"op": "put", "key": "k", "value": "w", "if_none_match": "*"},
        {"op": "get", "key": "k", "if_none_match": version},
        {"op": "get", "key": "k", "if_match": "018f3c5a1b2c0000-1-0"},
        {"op": "delete", "key": "k", "if_match": version},
        {"op": "get", "key": "k", "consistency": "linearizable"},
    ]);
    let response = batch(&cluster, 2, ops).await;
    assert_eq!(statuses(&response), [201, 412, 304, 412, 200, 404], "{response}");

    let results = &response["results"];
    assert_eq!(results[0]["receipt"]["version"], version, "the first result");
    assert_eq!(
        (&results[1]["problem"]["outcome"], &results[1]["version"]),
        (&json!("not_applied"), &version)
    );
    assert_eq!((&results[2]["version"], &results[3]["version"]), (&version, &version));
}

#[tokio::test]
async fn invalid_operation_does_not_affect_the_others() {
    let cluster = Cluster::of_three().await;
    let large = "v".repeat(1024 * 1024 + 1);
    let ops = json!([
        {"op": "put", "key": "a", "value": "1"},
        {"op": "put", "key": "b", "value": "1", "ttl": "soon", "color": "red"},
        7,
        {"op": "put", "key": "", "value": "1"},
        {"op": "put", "key": "c", "value": large},
        {"op": "put", "key": "d", "value": "1"},
    ]);

    let response = batch(&cluster, 1, ops).await;
    assert_eq!(statuses(&response), [201, 400, 400, 400, 413, 201], "{response}");
    let invalid_fields: Vec<&Value> = response["results"][1]["problem"]["parameters"]
        .as_array()
        .unwrap()
        .iter()
        .map(|p| &p["name"])
        .collect();
    assert_eq!(invalid_fields, ["ttl", "color"]);

    for (key, status) in [("a", 200), ("b", 404), ("c", 404), ("d", 200)] {
        assert_eq!(cluster.at(2).get(&format!("/kv/{key}")).await.status, status, "{key}");
    }
}

#[tokio::test]
async fn invalid_batch_is_rejected_and_writes_nothing() {
    let cluster = Cluster::of_three().await;
    let node = cluster.at(1);
    node.post("/batch", "").await.problem(400, "bad-request");
    node.post("/batch", r#"{"ops":[{"op":"put","key":"a","value":"1"}],"atomic":true}"#)
        .await
        .problem(400, "bad-body");
    node.post("/batch?ttl=1s", r#"{"ops":[]}"#).await.problem(400, "bad-parameters");
    node.post("/batch?consistency=most", r#"{"ops":[]}"#).await.problem(400, "bad-parameters");

    let many =
        json!({"ops": vec![json!({"op": "put", "key": "a", "value": "1"}); 1001]}).to_string();
    node.post("/batch", many).await.problem(400, "bad-body");
    let long =
        json!({"ops": [{"op": "put", "key": "a", "value": "v".repeat(16 << 20)}]}).to_string();
    node.post("/batch", long).await.problem(413, "body-too-large");
    node.get("/kv/a").await.problem(404, "no-such-key");

    let empty = node.post("/batch", r#"{"ops":[]}"#).await;
    assert_eq!((empty.status, &empty.json()["ok"]), (200, &json!(true)));
}

#[tokio::test]
async fn batch_accepts_a_thousand_operations() {
    let cluster = Cluster::of_three().await;
    let puts: Vec<Value> = (0..1000)
        .map(|n| json!({"op": "put", "key": format!("k{n}"), "value": format!("v{n}")}))
        .collect();
    let response = batch(&cluster, 1, json!(puts)).await;
    assert_eq!(
        (&response["ok"], &response["done"]),
        (&json!(true), &json!(1000)),
        "{}",
        response["message"]
    );

    let gets: Vec<Value> =
        (0..1000).map(|n| json!({"op": "get", "key": format!("k{n}")})).collect();
    let response = batch(&cluster, 3, json!(gets)).await;
    for (n, result) in response["results"].as_array().unwrap().iter().enumerate() {
        assert_eq!(result["record"]["value"], format!("v{n}"));
    }
}

#[tokio::test]
async fn batch_limits_the_bytes_that_it_reads() {
    let cluster = Cluster::of_three().await;
    let value = "v".repeat(1024 * 1024);
    for n in 0..4 {
        cluster.at(1).put(&format!("/kv/k{n}"), value.clone()).await.receipt(201, "stored");
    }

    let gets: Vec<Value> = (0..100)
        .map(|n| json!({"op": "get", "key": format!("k{}", n % 4), "consistency": "one"}))
        .collect();
    let response = batch(&cluster, 1, json!(gets)).await;

    let statuses = statuses(&response);
    let read = statuses.iter().filter(|status| **status == 200).count();
    // The four keys are read concurrently, so up to three more reads may be in flight when the
    // limit is reached.
    assert!((16..20).contains(&read), "{read}");
    assert_eq!(statuses.iter().filter(|status| **status == 413).count(), 100 - read);

    let refused =
        response["results"].as_array().unwrap().iter().find(|r| r["status"] == 413).unwrap();
    assert_eq!(
        (&refused["problem"]["code"], &refused["problem"]["retryable"]),
        (&json!("batch-answer-full"), &json!(true))
    );
}

#[tokio::test]
async fn batch_omits_large_values_on_request() {
    let cluster = Cluster::of_three().await;
    for (key, bytes) in [("small", 1), ("fitting", 256 * 1024), ("large", 256 * 1024 + 1)] {
        cluster.at(1).put(&format!("/kv/{key}"), "v".repeat(bytes)).await.receipt(201, "stored");
    }
    let gets = ["small", "large", "fitting", "absent"].map(|key| json!({"op": "get", "key": key}));

    for level in ["quorum", "linearizable"] {
        let path = format!("/batch?omit_large&consistency={level}");
        let response = cluster.at(1).post(&path, json!({"ops": gets}).to_string()).await.json();

        assert_eq!(statuses(&response), [200, 413, 200, 404]);
        assert_eq!(response["results"][1]["problem"]["code"], "value-omitted");
    }
    assert_eq!(statuses(&batch(&cluster, 1, json!(gets)).await), [200, 200, 200, 404]);
}

#[tokio::test]
async fn every_operation_has_an_outcome_after_a_timeout() {
    let mut cluster = Cluster::of_three().await;
    cluster.stop(2).await;
    cluster.stop(3).await;

    // Each of these writes uses its whole timeout, and operations on one key run one after the
    // other.
    let puts = json!({"ops": vec![json!({"op": "put", "key": "a", "value": "1", "consistency": "all"}); 3]});
    let response = cluster.at(1).post("/batch?timeout=200ms", puts.to_string()).await.json();

    assert_eq!(response["done"], 0);
    for result in response["results"].as_array().unwrap() {
        assert!(matches!(result["status"].as_u64(), Some(503 | 504)), "{result}");
        assert!(result["problem"]["outcome"].is_string());
    }
}
