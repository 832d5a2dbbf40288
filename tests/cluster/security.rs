//! TLS between nodes, and between a node and its clients.

use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::Duration;

use a3::security::{ClusterCa, MemberTls, TokenSigner, crypto_provider};
use a3_types::InstanceId;
use bytes::Bytes;
use http_body_util::Full;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::load::Load;
use crate::nodes::{Cluster, Node};
use crate::support::waiting::eventually;

fn a3(arguments: &[&str], environment: &[(&str, &str)]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_a3"));
    command.env_clear().envs(environment.iter().copied()).args(arguments).output().unwrap()
}

fn create_ca(file: &str) -> Output {
    a3(&["ca", "new", file], &[])
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[tokio::test]
async fn commands_need_the_ca_or_a_token_and_its_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    for name in ["own", "other"] {
        assert!(create_ca(&path(name)).status.success());
        let certificate = a3(&["ca", "cert", &path(name)], &[]).stdout;
        assert!(!text(&certificate).contains("PRIVATE"));
        std::fs::write(path(&format!("{name}.pem")), certificate).unwrap();
    }

    let own = path("own");
    let trusted = path("own.pem");
    let distrusted = path("other.pem");
    let mut node = Node::new(1, dir.path().join("node1"), &[("CLUSTER_CA", own.clone())]);
    node.start();
    node.ready().await;

    assert_eq!(node.request("GET", "/kv/name", "").await.status, 401);
    let refusals = node.logged("refused a request").await;
    assert!(refusals[0].contains("a3::audit"), "{refusals:?}");
    let port = node.http.rsplit_once(':').unwrap().1;
    let https = format!("https://localhost:{port}");
    let http = format!("localhost:{port}");

    let with_ca = [("CLUSTER_CA", own.as_str())];
    for host in [&https, &http] {
        let put = a3(&["put", "name", "anas", "--host", host], &with_ca);
        assert!(put.status.success(), "{put:?}");
    }

    let create = ["token", "create", "reader", "--read", "na", "--host", &https];
    let created = a3(&create, &with_ca);
    assert!(created.status.success(), "{created:?}");
    let token = text(&created.stdout);
    let with_token = [("A3_TOKEN", token.as_str()), ("SSL_CERT_FILE", trusted.as_str())];
    assert_eq!(a3(&["get", "name", "--host", &https], &with_token).stdout, b"anas");
    let refused = a3(&["put", "name", "x", "--host", &https], &with_token);
    assert!(text(&refused.stderr).contains("may not write this key"), "{refused:?}");
    assert!(text(&refused.stderr).contains("may read keys that begin with"), "{refused:?}");

    let distrusting = [("A3_TOKEN", token.as_str()), ("SSL_CERT_FILE", distrusted.as_str())];
    let refused = a3(&["get", "name", "--host", &https], &distrusting);
    assert_eq!(refused.status.code(), Some(69));
    assert!(text(&refused.stderr).contains("set SSL_CERT_FILE"), "{refused:?}");

    let without = a3(&["token", "create", "me", "--admin", "--host", &http], &[]);
    let stderr = text(&without.stderr);
    assert!(stderr.contains("set CLUSTER_CA"), "{stderr}");
    assert!(!stderr.contains("a3 token create"), "{stderr}");

    let revoke = |what: &str| a3(&["token", "revoke", what, "--host", &https], &with_ca).status;
    assert_eq!(revoke("0123456789ab").code(), Some(3));
    assert!(revoke(&token).success());
    assert!(revoke("reader").success());
    let refused = a3(&["get", "name", "--host", &https], &with_token);
    assert!(text(&refused.stderr).contains("it was revoked"), "{refused:?}");
    let listed = a3(&["token", "ls", "--host", &https], &with_ca);
    assert!(text(&listed.stdout).contains("revoked"), "{listed:?}");
}

#[tokio::test]
async fn audit_log_has_each_kind_of_refusal_within_its_limit() {
    let dir = tempfile::tempdir().unwrap();
    let ca = dir.path().join("ca").display().to_string();
    assert!(create_ca(&ca).status.success());
    let mut node = Node::new(1, dir.path().join("node1"), &[("CLUSTER_CA", ca.clone())]);
    node.start();
    node.ready().await;

    let run = |arguments: &[&str]| {
        let done = a3(arguments, &[("CLUSTER_CA", &ca), ("A3_HOST", &node.http)]);
        assert!(done.status.success(), "{done:?}");
        text(&done.stdout)
    };

    let bearer = format!("Bearer {}", run(&["token", "create", "poller", "--admin"]).trim());
    let token = [("authorization", bearer.as_str())];
    let revoke_during_poll = async {
        eventually("the long poll waits", async || {
            let metrics = text(&node.request_with("GET", "/metrics", &token, "").await.body);
            metrics.contains("a3_watches{kind=\"long_poll\"} 1").then_some(())
        })
        .await;
        run(&["token", "revoke", "poller"]);
        run(&["put", "polled", "secret"]);
    };

    let poll = node.request_with("GET", "/kv/polled?wait=60s", &token, "");
    assert_eq!(tokio::join!(poll, revoke_during_poll).0.status, 401);
    let polled = node.logged("/kv/polled").await;
    assert!(matches!(&polled[..], [line] if line.contains("refused a request")), "{polled:?}");

    assert_eq!(node.request_with("GET", "/kv/later", &token, "").await.status, 401);
    run(&["export", "--prefix", "shop/"]);

    let id = TokenSigner::unverified_claims(&bearer[7..]).unwrap().id.0;
    for (line, fields) in [
        ("/kv/later", json!({ "who": "poller", "token": id })),
        (r#""created""#, json!({ "who": "a3", "created": id, "name": "poller", "admin": true })),
        ("DELETE", json!({ "revoked": id })),
        ("/export", json!({ "prefix": "shop/" })),
    ] {
        let line: Value = serde_json::from_str(&node.logged(line).await[0]).unwrap();
        assert!(
            fields.as_object().unwrap().iter().all(|(name, expected)| line[name] == *expected),
            "{line}"
        );
    }

    let signature = bearer.rsplit('.').next().unwrap();
    for (resource, secret) in [("tokens", &bearer[7..]), ("tokens", signature), ("x", &bearer[7..])]
    {
        node.request("DELETE", &format!("/{resource}/{secret}"), "").await;
    }
    node.logged("/x/...").await;
    assert_eq!(node.logged("/...").await.len(), 3);
    assert!(!node.log_text().contains(signature));

    // These requests are rejected before their token is checked.
    let long_path = format!("/flood{}", "x".repeat(20_000));
    let started_at = tokio::time::Instant::now();
    for _ in 0..200 {
        assert_eq!(node.request("POST", &long_path, "").await.status, 414);
    }
    let seconds = started_at.elapsed().as_secs() as usize;

    run(&["token", "create", "after-the-flood", "--admin"]);
    node.logged("after-the-flood").await;
    let flood = node.logged("/flood").await;
    assert!(flood.len() <= 10 * (seconds + 2), "{} in {seconds} s", flood.len());
    assert!(flood.iter().all(|line| line.contains("refused a request") && line.len() < 9_000));
}

/// Whether a mesh RPC gets any response on this connection, even an error.
async fn is_answered(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    call: &str,
) -> bool {
    let handshake =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let Ok((mut sender, connection)) = handshake.await else { return false };
    let request = hyper::Request::post(format!("http://localhost/a3.mesh.v1.Mesh/{call}"))
        .header("content-type", "application/grpc")
        // The frame of an empty message.
        .body(Full::new(Bytes::from_static(&[0; 5])));

    let mut driving = tokio::task::JoinSet::new();
    driving.spawn(connection);
    let response = sender.send_request(request.unwrap());
    tokio::time::timeout(Duration::from_secs(60), response).await.expect("an end").is_ok()
}

#[tokio::test]
async fn mesh_answers_no_call_without_a_certificate_of_its_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let [own, other] = [(); 2].map(|()| ClusterCa::create().unwrap());
    let ca_of = |name: &str, content: String| {
        std::fs::write(dir.path().join(name), content).unwrap();
        ClusterCa::load(&dir.path().join(name)).unwrap()
    };
    // The foreign caller trusts the node, but presents a certificate from another cluster.
    let foreign = ca_of("both", other + &own);
    let ca = ca_of("own", own);

    let file = dir.path().join("own").display().to_string();
    let mut node = Node::new(1, dir.path().join("node1"), &[("CLUSTER_CA", file)]);
    node.start();
    node.ready().await;

    let instance = InstanceId(uuid::Uuid::from_u128(1));
    let [member, foreign] = [&ca, &foreign].map(|ca| MemberTls::new(ca, instance, false).unwrap());
    let names = ["mesh.localhost".to_owned(), format!("{instance}.mesh.localhost")];
    let signed = rcgen::generate_simple_self_signed(names).unwrap();
    let key = PrivateKeyDer::Pkcs8(signed.signing_key.serialize_der().into());
    let signed =
        CertifiedKey::from_der(vec![signed.cert.der().clone()], key, &crypto_provider()).unwrap();
    let mut self_signed = ca.client_config().unwrap();
    self_signed.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(signed));
    let strangers =
        [ca.client_config().unwrap(), self_signed].map(Arc::new).map(TlsConnector::from);

    let proto = include_str!("../../proto/a3/mesh/v1/mesh.proto");
    let calls =
        proto.lines().filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next());
    let calls: Vec<&str> = calls.collect();
    assert!(calls.len() > 15, "{calls:?}");

    let connect = async || TcpStream::connect(&node.mesh).await.unwrap();
    // In TLS 1.3, a caller has finished its handshake before the server checks its certificate.
    for call in calls {
        assert!(is_answered(member.connect(connect().await, None).await.unwrap(), call).await);
        assert!(!is_answered(connect().await, call).await, "{call} without TLS");
        let stream = foreign.connect(connect().await, None).await.unwrap();
        assert!(!is_answered(stream, call).await, "{call} from another cluster");
        for (stranger, what) in strangers.iter().zip(["no", "a self-signed"]) {
            let stream = stranger.connect("mesh.localhost".try_into().unwrap(), connect().await);
            assert!(
                !is_answered(stream.await.unwrap(), call).await,
                "{call} with {what} certificate"
            );
        }
    }
}

#[tokio::test]
async fn open_cluster_gets_tls_node_by_node_under_load() {
    let mut cluster = Cluster::start().await;
    let file = cluster.dir.path().join("cluster.pem").display().to_string();
    assert!(create_ca(&file).status.success());
    let content = std::fs::read(&file).unwrap();
    let again = create_ca(&file);
    assert!(!again.status.success(), "{again:?}");
    assert!(std::fs::read(&file).unwrap() == content, "{again:?}");

    let mut load = Load::new();
    let mut failed = Vec::new();
    for allows_plain in ["true", "false"] {
        for number in 0..cluster.nodes.len() {
            cluster.nodes.rotate_left(1);
            let (node, others) = cluster.nodes.split_first_mut().unwrap();
            node.set("CLUSTER_CA", file.clone());
            node.set("MESH_INSECURE", allows_plain.to_owned());
            // These clients have no access tokens.
            node.set("HTTP_INSECURE", "true".to_owned());

            let others: Vec<&Node> = others.iter().collect();
            let meanwhile = load.run(&others, async |progress| {
                assert_eq!(node.stop().await, 0);
                node.start();
                node.ready().await;
                progress.wait_for(50).await;
            });
            failed.extend(meanwhile.await.into_iter().map(|f| format!("restart {number}: {f}")));
            cluster.healthy().await;
        }
    }
    assert_eq!(failed, [] as [&str; 0], "the other two nodes serve every request");

    let open = &mut cluster.nodes[0];
    assert_eq!(open.stop().await, 0);
    open.unset("CLUSTER_CA");
    open.start();
    open.logged("the peer requires TLS").await;
    assert_ne!(open.request("GET", "/readyz", "").await.status, 200);
    cluster.nodes[1].logged("refused a connection from 127.0.0.1").await;
}

/// Starts a node with a new CA, and returns it with the CA's file.
async fn secured_node(dir: &Path) -> (Node, String) {
    let ca = dir.join("cluster.pem").display().to_string();
    assert!(create_ca(&ca).status.success());

    let mut node = Node::new(1, dir.join("node1"), &[("CLUSTER_CA", ca.clone())]);
    node.start();
    node.ready().await;
    (node, ca)
}

#[tokio::test]
async fn secured_node_starts_without_its_ca_only_after_consent() {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, _) = secured_node(dir.path()).await;
    node.kill().await;

    node.unset("CLUSTER_CA");
    node.set("MESH_INSECURE", "true".to_owned());
    node.set("HTTP_OPEN", "true".to_owned());
    node.start();
    assert_eq!(node.wait_for_exit().await, 78);
    node.logged("holds the data of a secured node").await;

    for consent in ["true", "false"] {
        node.set("HTTP_INSECURE", consent.to_owned());
        node.start();
        node.ready().await;
        assert_eq!(node.request("GET", "/kv/name", "").await.status, 404);
        node.kill().await;
    }
}

#[tokio::test]
async fn node_is_marked_as_secured_before_it_is_ready() {
    let dir = tempfile::tempdir().unwrap();
    let ca = dir.path().join("cluster.pem").display().to_string();
    assert!(create_ca(&ca).status.success());
    let mut node = Node::new(1, dir.path().join("node1"), &[("CLUSTER_CA", ca)]);
    node.set("CLUSTER_SIZE", "3".to_owned());
    node.set("SEEDS", node.mesh.clone());
    node.start();
    eventually("the node responds", async || {
        (node.request("GET", "/livez", "").await.status == 200).then_some(())
    })
    .await;
    node.kill().await;

    node.unset("CLUSTER_CA");
    node.start();

    assert_eq!(node.wait_for_exit().await, 78);
}

#[tokio::test]
async fn node_restored_from_a_secured_backup_needs_its_ca() {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, ca) = secured_node(dir.path()).await;
    let file = dir.path().join("n1.db").display().to_string();
    let backup = a3(&["backup", "--node", &file, "--host", &node.http], &[("CLUSTER_CA", &ca)]);
    assert!(backup.status.success(), "{backup:?}");
    node.kill().await;
    std::fs::remove_dir_all(&node.dir).unwrap();

    let restored = a3(&["restore", &file, "--data-dir", node.dir.to_str().unwrap()], &[]);
    assert!(text(&restored.stdout).contains("CLUSTER_CA="), "{restored:?}");

    node.unset("CLUSTER_CA");
    node.start();
    assert_eq!(node.wait_for_exit().await, 78);

    node.set("CLUSTER_CA", ca);
    node.start();
    node.ready().await;
}
