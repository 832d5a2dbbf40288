//! The connections of the commands to a node.

use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper::Uri;
use hyper::http::uri::Scheme;
use hyper_rustls::builderstates::WantsProtocols1;
use hyper_rustls::{FixedServerNameResolver, HttpsConnectorBuilder, MaybeHttpsStream};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tower::{BoxError, Service};

use super::credentials::{ca_file, cluster_ca};
use crate::mesh::Resolver;
use crate::security::{CLUSTER_NAME, client_trusting, provider};

const CONNECT: Duration = Duration::from_secs(3);
/// The idle time before TCP keepalive probes a connection, and the maximum number of probes. A
/// command thus waits for a long response only while the node is still there.
const KEEPALIVE: Duration = Duration::from_secs(15);
const KEEPALIVE_RETRIES: u32 = 4;

/// Connects to a node, with TLS if the address begins with `https://`.
#[derive(Clone)]
pub(in crate::cli) struct Connector(HttpConnector<Resolver>);

impl Connector {
    pub(in crate::cli) fn new() -> Self {
        let mut connector = HttpConnector::new_with_resolver(Resolver::shared());
        connector.enforce_http(false);
        connector.set_connect_timeout(Some(CONNECT));
        connector.set_keepalive(Some(KEEPALIVE));
        connector.set_keepalive_interval(Some(KEEPALIVE));
        connector.set_keepalive_retries(Some(KEEPALIVE_RETRIES));
        connector.set_nodelay(true);
        Self(connector)
    }
}

impl Service<Uri> for Connector {
    type Response = MaybeHttpsStream<TokioIo<TcpStream>>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.0.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        if uri.scheme() == Some(&Scheme::HTTP) {
            let connected = self.0.call(uri);
            return Box::pin(async { Ok(MaybeHttpsStream::Http(connected.await?)) });
        }
        match trusted() {
            Ok(tls) => tls.enable_http1().wrap_connector(self.0.clone()).call(uri),
            Err(error) => Box::pin(async { Err(error) }),
        }
    }
}

/// Returns a connector that trusts `CLUSTER_CA`, or else `A3_CA_FILE`, or else the CAs of this machine.
fn trusted() -> Result<HttpsConnectorBuilder<WantsProtocols1>, BoxError> {
    let builder = HttpsConnectorBuilder::new();
    Ok(match cluster_ca()? {
        Some(ca) => {
            let name = FixedServerNameResolver::new(CLUSTER_NAME.try_into()?);
            builder
                .with_tls_config(ca.client_config()?)
                .https_only()
                .with_server_name_resolver(name)
        }
        None => match ca_file() {
            Some(file) => {
                let unusable = |error| format!("cannot use {file} as A3_CA_FILE: {error}");
                builder
                    .with_tls_config(client_trusting(file.as_ref()).map_err(unusable)?)
                    .https_only()
            }
            None => builder.with_provider_and_native_roots(provider())?.https_only(),
        },
    })
}
