//! Revoking a token, and the effect on the client that holds it.

use a3_types::{AccessToken, ClusterId};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::harness::{Cluster, Setup};
use crate::support::waiting::eventually;
use crate::tokens::{Holder, admin, limited, new_signer, secured, token};

/// Creates an admin token, and returns its ID and the signed token.
async fn created(client: &Holder, name: &str) -> (String, String) {
    let wanted = json!({ "name": name, "admin": true }).to_string();
    let created = client.request("POST", "/tokens", &wanted).await.json();
    let text = |member: &str| created[member].as_str().unwrap().to_owned();
    (text("id"), text("token"))
}

fn holder(cluster: &Cluster, node: u16, text: &str) -> Holder {
    Holder { client: cluster.at(node), header: format!("Bearer {text}") }
}

async fn listed(client: &Holder, name: &str) -> Vec<Value> {
    let all = client.request("GET", "/tokens", "").await.json();
    all["tokens"].as_array().unwrap().iter().filter(|one| one["name"] == name).cloned().collect()
}

#[tokio::test]
async fn revocation_either_invalidates_the_token_or_fails() {
    let (cluster, signer) = secured(1).await;
    let admin = Holder::new(cluster.at(1), &signer, &token("admin", admin()));
    let (id, text) = created(&admin, "shop").await;
    let shop = holder(&cluster, 1, &text);

    for wrong in ["shop", "0123456789ab", &id[1..], &text[..text.len() - 1]] {
        let response = admin.request("DELETE", &format!("/tokens/{wrong}"), "").await;
        assert!(!response.problem(404, "no-such-token").to_string().contains(&text[..40]));
    }
    assert_eq!(shop.status("GET", "/kv").await, 200);
    assert_eq!(listed(&admin, "").await, [Value::Null; 0]);

    assert_eq!(admin.status("DELETE", &format!("/tokens/{}", id.to_uppercase())).await, 200);
    assert_eq!(shop.status("GET", "/kv").await, 401);

    let unlisted = signer.sign(&token("unlisted", limited("", "")));
    let revoked = admin.request("DELETE", &format!("/tokens/{unlisted}"), "").await.json();
    assert_eq!(revoked["id"], "unlisted");
    assert_eq!(holder(&cluster, 1, &unlisted).status("GET", "/kv").await, 401);
}

#[tokio::test]
async fn waiting_create_fails_if_its_token_is_revoked_before_its_turn() {
    let (cluster, signer) = secured(1).await;
    let admin = Holder::new(cluster.at(1), &signer, &token("admin", admin()));
    let (id, text) = created(&admin, "worker").await;
    let worker = holder(&cluster, 1, &text);
    admin.request("PUT", "/kv/lock", "admin").await;

    let headers = [("authorization", worker.header.as_str()), ("if-none-match", "*")];
    let create = worker.client.request("PUT", "/kv/lock?wait=60s", &headers, "worker");
    let (response, ()) = tokio::join!(create, async {
        // By the end of this wait, the create stands in line.
        worker.client.request("PUT", "/kv/lock?wait=100ms", &headers, "other").await;
        admin.request("DELETE", &format!("/tokens/{id}"), "").await;
        admin.request("DELETE", "/kv/lock", "").await;
    });

    assert_eq!(response.status, 401, "{response:?}");
    assert_eq!(admin.status("GET", "/kv/lock").await, 404);
}

#[tokio::test]
async fn token_in_use_is_listed_with_its_creator() {
    let (cluster, signer) = secured(1).await;
    let admin = Holder::new(cluster.at(1), &signer, &token("admin", admin()));
    created(&admin, "heir").await;
    assert_eq!(listed(&admin, "heir").await[0]["created_by"], "admin");
    assert_eq!(listed(&admin, "admin").await[0]["admin"], true);
}

#[tokio::test]
async fn request_fails_if_its_token_is_revoked_before_the_body() {
    let (cluster, signer) = secured(1).await;
    let admin = Holder::new(cluster.at(1), &signer, &token("admin", admin()));

    for (request, body) in [
        ("POST /tokens", r#"{"name":"heir","admin":true}"#),
        ("PUT /kv/a", "value"),
        ("POST /batch", r#"{"ops":[{"op":"put","key":"a","value":"x"}]}"#),
        ("POST /import", r#"{"key":"a","value":"x"}"#),
    ] {
        let (id, text) = created(&admin, "slow").await;
        let address = cluster.client_address(1);
        let mut socket = TcpStream::connect(address).await.unwrap();
        let head = format!(
            "{request} HTTP/1.1\r\nHost: {address}\r\nAuthorization: Bearer {text}\r\n\
             Expect: 100-continue\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        socket.write_all(head.as_bytes()).await.unwrap();
        let mut reply = [0; "HTTP/1.1 100 Continue\r\n\r\n".len()];
        socket.read_exact(&mut reply).await.unwrap();
        assert!(reply.starts_with(b"HTTP/1.1 100"), "{request}");

        assert_eq!(admin.status("DELETE", &format!("/tokens/{id}")).await, 200);
        // An import does not wait for its body, and may have closed the connection.
        let _ = socket.write_all(body.as_bytes()).await;
        socket.read_exact(&mut reply).await.unwrap();
        assert!(reply.starts_with(b"HTTP/1.1 401"), "{request}: {}", reply.escape_ascii());
    }

    assert_eq!(admin.status("GET", "/kv/a").await, 404);
    assert_eq!(listed(&admin, "heir").await.len(), 0);
}

#[tokio::test]
async fn revocation_stops_an_import_whose_body_has_been_read() {
    let (cluster, signer) = secured(1).await;
    let admin = Holder::new(cluster.at(1), &signer, &token("admin", admin()));
    let (id, text) = created(&admin, "importer").await;
    let importer = holder(&cluster, 1, &text);

    // The lines of one key are written one by one, long after the node has read them all.
    let lines = "{\"key\":\"a\",\"value\":\"x\"}\n".repeat(16_000);
    let revoke = async {
        eventually("the import has begun", async || {
            (admin.status("GET", "/kv/a").await == 200).then_some(())
        })
        .await;
        assert_eq!(admin.status("DELETE", &format!("/tokens/{id}")).await, 200);
    };
    let (response, ()) = tokio::join!(importer.request("POST", "/import", &lines), revoke);

    assert_eq!(response.problem(401, "needs-token")["outcome"], "unknown");
}

#[tokio::test]
async fn isolated_node_creates_tokens_only_for_the_cli() {
    let (mut cluster, signer) = secured(3).await;
    let admin = Holder::new(cluster.at(1), &signer, &token("admin", admin()));
    let command = AccessToken::for_cli(token("c", limited("", "")).id, u64::from(u32::MAX));
    let command = Holder::new(cluster.at(1), &signer, &command);

    cluster.stop(2).await;
    created(&admin, "heir").await;

    cluster.stop(3).await;
    let wanted = json!({ "name": "heir", "admin": true }).to_string();
    admin.request("POST", "/tokens", &wanted).await.problem(503, "unavailable");

    let (id, text) = created(&command, "heir").await;
    let failed = admin.request("DELETE", &format!("/tokens/{id}"), "").await;
    assert_eq!(failed.problem(503, "unavailable")["acked"], json!(["n1"]));
    assert_eq!(holder(&cluster, 1, &text).status("GET", "/cluster").await, 401);
}

#[tokio::test]
async fn cross_origin_pages_can_read_why_a_token_was_rejected() {
    const ORIGIN: &str = "https://app.example";
    let signer = new_signer();
    let mut setup = Setup::default();
    setup.http.tokens = Some(signer.clone());
    setup.http.cors_origins = vec![ORIGIN.into()];
    let cluster = Cluster::start(1, setup).await;

    let bearer = |token| format!("Bearer {}", signer.sign(&token));
    let invalid = r#"Bearer error="invalid_token""#;
    let other = ClusterId(uuid::Uuid::max());
    for (header, status, challenge, cause) in [
        ("Digest YTpi".to_owned(), 401, "Bearer", "must be `Bearer`"),
        ("Bearer a.b.c".to_owned(), 401, invalid, "not issued by this cluster"),
        (bearer(AccessToken { expires: Some(1), ..token("a", admin()) }), 401, invalid, "expired"),
        (
            bearer(AccessToken { cluster: Some(other), ..token("b", admin()) }),
            401,
            invalid,
            "another",
        ),
        (bearer(token("c", limited("x", "x"))), 403, r#"Bearer error="insufficient_scope""#, "may"),
    ] {
        let headers = [("authorization", header.as_str()), ("origin", ORIGIN)];
        let response = cluster.at(1).request("GET", "/kv/a", &headers, "").await;
        assert_eq!(
            (response.status, response.header("www-authenticate")),
            (status, Some(challenge))
        );
        assert!(String::from_utf8_lossy(&response.body).contains(cause), "{response:?}");
        assert_eq!(response.header("access-control-allow-origin"), Some(ORIGIN));
        assert!(response.header("access-control-expose-headers").unwrap().contains("www-authent"));
    }
}

#[tokio::test]
async fn clients_with_the_same_request_id_keep_their_own_traces() {
    let (cluster, signer) = secured(1).await;
    let holders = ["a", "b"]
        .map(|name| (name, Holder::new(cluster.at(1), &signer, &token(name, limited("", name)))));

    for (key, holder) in &holders {
        let headers = [("authorization", holder.header.as_str()), ("x-request-id", "1")];
        holder.client.request("PUT", &format!("/kv/{key}?trace"), &headers, "v").await;
    }

    for (key, holder) in &holders {
        assert_eq!(holder.request("GET", "/traces/1", "").await.json()["key"], *key);
    }
}
