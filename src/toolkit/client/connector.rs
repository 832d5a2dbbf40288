//! Opens TCP and TLS connections from the CLI to a node.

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
use crate::security::{CLUSTER_TLS_HOSTNAME, client_config_from_pem, crypto_provider};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a connection may be idle between TCP keepalive probes. The probes stop a command from
/// waiting forever for a slow response from a machine that has disappeared.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_RETRIES: u32 = 4;

pub(super) type Stream = MaybeHttpsStream<TokioIo<TcpStream>>;

/// Connects to a node, with TLS if the address begins with `https://`.
#[derive(Clone)]
pub(crate) struct Connector(HttpConnector<Resolver>);

impl Connector {
    pub(crate) fn new() -> Self {
        let mut connector = HttpConnector::new_with_resolver(Resolver::shared());
        connector.enforce_http(false);
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        connector.set_keepalive(Some(KEEPALIVE_INTERVAL));
        connector.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
        connector.set_keepalive_retries(Some(KEEPALIVE_RETRIES));
        connector.set_nodelay(true);
        Self(connector)
    }
}

impl Service<Uri> for Connector {
    type Response = Stream;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.0.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        if uri.scheme() == Some(&Scheme::HTTP) {
            let connection = self.0.call(uri);
            return Box::pin(async { Ok(MaybeHttpsStream::Http(connection.await?)) });
        }

        match tls_connector() {
            Ok(tls) => tls.enable_http1().wrap_connector(self.0.clone()).call(uri),
            Err(error) => Box::pin(async { Err(error) }),
        }
    }
}

/// Returns a TLS connector that trusts the first of these that is available: `CLUSTER_CA`,
/// `A3_CA_FILE`, or the system's root certificates.
fn tls_connector() -> Result<HttpsConnectorBuilder<WantsProtocols1>, BoxError> {
    let builder = HttpsConnectorBuilder::new();

    if let Some(ca) = cluster_ca()? {
        let server_name = FixedServerNameResolver::new(CLUSTER_TLS_HOSTNAME.try_into()?);
        let builder = builder.with_tls_config(ca.client_config()?).https_only();
        return Ok(builder.with_server_name_resolver(server_name));
    }

    if let Some(file) = ca_file() {
        let config = client_config_from_pem(file.as_ref())
            .map_err(|error| format!("cannot use {file} as A3_CA_FILE: {error}"))?;
        return Ok(builder.with_tls_config(config).https_only());
    }

    Ok(builder.with_provider_and_native_roots(crypto_provider())?.https_only())
}
