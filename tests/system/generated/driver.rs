//! Runs the scenario of `checks/test_generated_clients.py` with the generated Rust client.

use openapi::apis::Error;
use openapi::apis::configuration::Configuration;
use openapi::apis::kv_api::{self, GetValueError, PutValueError, TouchValueError};
use openapi::models::{Batch, BatchOperation, OperationName, Receipt};
use serde_json::{Value, json};

const GREETING: &str = "app/a b+é";

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = &Configuration { base_path: "http://localhost:8001".into(), ..Default::default() };

    let stored = put(node, "héllo", None).await?;
    println!("get {}", get(node, GREETING).await?);

    if let Err(Error::ResponseError(response)) = get(node, "missing").await {
        println!("missing {}", response.status.as_u16());
    }

    put(node, "swapped", Some(&stored.version)).await?;
    if let Err(Error::ResponseError(response)) = put(node, "stale", Some(&stored.version)).await {
        println!("stale swap {}", response.status.as_u16());
    }

    for _attempt in 0..2 {
        let increment = Edit { add: Some(5), idempotency_key: Some("once"), ..Edit::default() };
        let added = update(node, "app/hits", increment).await?;
        println!("add {}", added.value.flatten().ok_or("no total")?);
    }

    update(node, "app/session", Edit { ttl: Some("1h"), ..Edit::default() }).await?;

    let patch = Some(json!({"dark": true, "old": null}));
    update(node, "app/flags", Edit { patch, ..Edit::default() }).await?;

    let prefix = Some("app/");
    let page =
        kv_api::list_keys(node, prefix, None, None, None, None, None, None, None, None, None, None)
            .await?;
    for item in page.items {
        println!("list {}", item.key);
    }

    let operations = vec![
        operation(OperationName::Put, "city", Some(json!("Fes"))),
        operation(OperationName::Put, "empty", Some(json!(""))),
        operation(OperationName::Merge, "app/flags", Some(json!({"size": 2}))),
        operation(OperationName::Get, "city", None),
    ];
    let batch = kv_api::batch(node, Batch::new(operations), None, None, None, None, None).await?;
    let city = batch.results[3].record.as_ref().ok_or("no record")?;
    println!("batch {} {}", batch.done, city.value.as_ref().ok_or("no value")?);
    Ok(())
}

async fn put(
    node: &Configuration,
    value: &str,
    if_match: Option<&str>,
) -> Result<Receipt, Error<PutValueError>> {
    // The client accepts a value only as a file.
    std::fs::write("value", value)?;
    let file = Some("value".into());

    kv_api::put_value(
        node, GREETING, None, None, None, None, None, None, if_match, None, None, None, None, None,
        None, None, file,
    )
    .await
}

async fn get(node: &Configuration, key: &str) -> Result<String, Error<GetValueError>> {
    let request = kv_api::get_value(
        node, key, None, None, None, None, None, None, None, None, None, None, None, None,
    );
    Ok(request.await?.text().await?)
}

#[derive(Default)]
struct Edit {
    add: Option<i64>,
    ttl: Option<&'static str>,
    idempotency_key: Option<&'static str>,
    patch: Option<Value>,
}

async fn update(
    node: &Configuration,
    key: &str,
    edit: Edit,
) -> Result<Receipt, Error<TouchValueError>> {
    let Edit { add, ttl, idempotency_key: write_id, patch } = edit;
    kv_api::touch_value(
        node, key, add, None, None, ttl, None, None, None, None, None, None, write_id, None, None,
        None, None, patch,
    )
    .await
}

fn operation(name: OperationName, key: &str, value: Option<Value>) -> BatchOperation {
    BatchOperation { key: Some(key.into()), value: value.map(Some), ..BatchOperation::new(name) }
}
