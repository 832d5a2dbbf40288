//! `POST /backup`: downloads this node's database as a single file.

use std::sync::Arc;

use a3_ports::{Backup, BackupError};
use a3_types::BackupMetadata;
use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderName;
use axum::http::header::{CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures_util::stream;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::problem::{Code, Problem};
use super::request::query::NoParameters;
use super::{Api, ApiState};
use crate::rest::date;

pub(super) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new().routes(routes!(backup))
}

/// The header that carries the checksum of the whole file (RFC 9530).
const REPR_DIGEST: HeaderName = HeaderName::from_static("repr-digest");

/// A database file.
#[derive(Debug, ToSchema)]
#[schema(as = BackupFile, value_type = String, format = Binary)]
#[expect(dead_code, reason = "only used for OpenAPI")]
pub(super) struct BackupBytes(Vec<u8>);

/// Back up this node
///
/// Returns a snapshot of the node's database as a single SQLite file, from which `a3 restore` can
/// create a data directory. The snapshot is taken after the request arrives. The node verifies
/// every page and row before sending anything, so the download may take a while to start.
///
/// Check `Content-Length` and `Repr-Digest` (`sha-256`) to detect an incomplete download. The file
/// contains only this node's share of the keys, so back up every node.
#[utoipa::path(
    post, path = "/backup", operation_id = "createBackup", tag = "cluster",
    responses(
        (
            status = 200,
            description = "The database file.",
            body = BackupBytes, content_type = "application/vnd.sqlite3",
            headers(
                (
                    "Content-Disposition" = String,
                    description = "A file name that identifies the node, cluster and time."
                ),
                (
                    "Repr-Digest" = String,
                    description = "The checksum of the whole file: `sha-256=:...:`."
                ),
                ("Content-Length" = u64, description = "The length of the file in bytes."),
            ),
        ),
    ),
)]
async fn backup(State(api): Api, _: NoParameters) -> Result<Response, Problem> {
    let Backup { about, bytes, sha256, chunks } = api.node.backup().await.map_err(to_problem)?;
    let chunks = stream::unfold(chunks, |mut chunks| async {
        chunks.recv().await.map(|chunk| (chunk, chunks))
    });

    let headers = [
        (CONTENT_TYPE, "application/vnd.sqlite3".to_owned()),
        (CONTENT_LENGTH, bytes.to_string()),
        (CONTENT_DISPOSITION, format!("attachment; filename=\"{}\"", file_name(&about))),
        (REPR_DIGEST, format!("sha-256=:{}:", BASE64_STANDARD.encode(sha256))),
        (CACHE_CONTROL, "no-store".to_owned()),
    ];
    Ok((headers, Body::from_stream(chunks)).into_response())
}

/// Returns a file name such as `a3-n2-<cluster>-20261129T141334000Z.db`.
fn file_name(about: &BackupMetadata) -> String {
    let time = date::for_file_name(about.taken_ms);
    format!("a3-{}-{}-{time}.db", about.node, about.cluster)
}

fn to_problem(error: BackupError) -> Problem {
    let code = match &error {
        BackupError::Busy => Code::BackupRunning,
        BackupError::NotReady(_) => Code::NotReady,
        BackupError::DiskFull(_) => Code::DiskFull,
        BackupError::Damaged(_) => Code::StoreDamaged,
        BackupError::Failed(_) => Code::Internal,
    };
    Problem::new(code, error.to_string())
}

#[cfg(test)]
mod tests {
    use a3_types::{BackupRows, ClusterId, Epoch, InstanceId, NodeNum};

    use super::*;

    #[test]
    fn backup_name_has_node_instance_and_time() {
        let about = BackupMetadata {
            node: NodeNum(2),
            instance: InstanceId(uuid::Uuid::nil()),
            cluster: ClusterId(uuid::Uuid::nil()),
            epoch: Epoch(1),
            taken_ms: 1_700_000_000_123,
            program: "0.1.0".into(),
            schema: 6,
            rows: BackupRows::default(),
            secured: false,
        };

        assert_eq!(
            file_name(&about),
            "a3-n2-00000000-0000-0000-0000-000000000000-20231114T221320123Z.db"
        );
    }
}
