//! `a3 token`: creates, lists and revokes access tokens.

use std::time::Duration;

use a3_types::AccessTokenId;
use clap::{Args, Subcommand};
use hyper::Method;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::json;

use crate::rest::tokens::{NewTokenBody, RevocationBody, TokenBody, TokensBody};
use crate::security::TokenSigner;
use crate::toolkit::CliError;
use crate::toolkit::arguments::{display_key, parse_duration_arg};
use crate::toolkit::client::{Client, HostArgs, block_on, fetch};
use crate::toolkit::output::{self, Output, format_time};

/// Create, list and revoke access tokens.
#[derive(Debug, Args)]
pub(super) struct Token {
    #[command(subcommand)]
    command: TokenCommand,
}

#[derive(Debug, Subcommand)]
enum TokenCommand {
    /// Create a token and print it. It is not stored, so it cannot be printed again.
    Create(CreateToken),
    /// List all tokens, without their secrets.
    #[command(alias = "list")]
    Ls(ListTokens),
    /// Revoke a token. Exits with code 69 if any member cannot be notified.
    Revoke(RevokeToken),
}

#[derive(Debug, Args)]
struct CreateToken {
    /// Human-readable name for the token.
    name: String,
    /// Allow reading keys with this prefix ("" matches all keys). May be repeated.
    #[arg(long, value_name = "PREFIX")]
    read: Vec<String>,
    /// Allow reading and writing keys with this prefix.
    #[arg(long, value_name = "PREFIX")]
    write: Vec<String>,
    /// Allow reading metrics.
    #[arg(long)]
    metrics: bool,
    /// Allow everything.
    #[arg(long)]
    admin: bool,
    /// Time until the token expires, such as 30d. By default it does not expire.
    #[arg(long, value_name = "TIME", value_parser = parse_duration_arg)]
    ttl: Option<Duration>,
    #[command(flatten)]
    target: HostArgs,
}

#[derive(Debug, Args)]
struct ListTokens {
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, Args)]
struct RevokeToken {
    /// The token's ID, its name, or the token itself.
    token: String,
    #[command(flatten)]
    target: HostArgs,
}

impl Token {
    pub(super) fn run(self) -> Result<(), CliError> {
        match self.command {
            TokenCommand::Create(command) => command.run(),
            TokenCommand::Ls(command) => command.run(),
            TokenCommand::Revoke(command) => command.run(),
        }
    }
}

impl CreateToken {
    fn run(self) -> Result<(), CliError> {
        let Self { name, read, write, metrics, admin, ttl, target } = self;
        let ttl = ttl.map(|ttl| format!("{}ms", ttl.as_millis()));
        let body = json!({
            "name": name,
            "read": read,
            "write": write,
            "metrics": metrics,
            "admin": admin,
            "ttl": ttl,
        });

        let client = Client::new();
        let request = client.send_json(Method::POST, &target.host, "/tokens", Some(body));
        let created: NewTokenBody = output::from_json(&block_on(request)?.json()?)?;
        output::print_line(&created.token)
    }
}

impl ListTokens {
    fn run(self) -> Result<(), CliError> {
        let tokens = block_on(fetch(&Client::new(), &self.target.host, "/tokens"))?;
        self.output.show(&tokens, render)
    }
}

fn render(body: &TokensBody) -> String {
    let rows: Vec<Vec<String>> = body.tokens.iter().map(token_row).collect();
    output::render_rows(&["ID", "NAME", "MAY", "CREATED", "EXPIRES", "BY"], &rows)
}

fn token_row(token: &TokenBody) -> Vec<String> {
    vec![
        token.id.clone(),
        display_key(token.name.as_bytes()),
        describe_permissions(token),
        format_time(token.created_ms),
        format_time(token.expires_ms),
        token.created_by.clone().unwrap_or_else(|| "-".to_owned()),
    ]
}

fn describe_permissions(token: &TokenBody) -> String {
    if token.revoked {
        return "nothing: revoked".to_owned();
    }
    if let Some(cause) = &token.invalid {
        return format!("nothing: {cause}");
    }

    let mut permissions = Vec::new();
    for (verb, prefixes) in [("write", &token.write), ("read", &token.read)] {
        for prefix in prefixes {
            permissions.push(match prefix.as_str() {
                "" => format!("{verb} every key"),
                prefix => format!("{verb} {}", display_key(prefix.as_bytes())),
            });
        }
    }
    if token.metrics {
        permissions.push("read metrics".to_owned());
    }
    if token.admin {
        permissions.push("do everything".to_owned());
    }

    permissions.join(", ")
}

impl RevokeToken {
    fn run(self) -> Result<(), CliError> {
        let RevocationBody { id, informed, missing } = block_on(self.revoke())?;

        let informed: Vec<String> = informed.iter().map(ToString::to_string).collect();
        output::print_line(&format!("revoked {id} on {}", informed.join(", ")))?;
        if missing.is_empty() {
            return Ok(());
        }

        let missing: Vec<String> =
            missing.iter().map(|member| format!("{} ({})", member.node, member.reason)).collect();
        Err(CliError::Unavailable(format!(
            "{} may accept the token until another member relays the revocation",
            missing.join(", ")
        )))
    }

    async fn revoke(&self) -> Result<RevocationBody, CliError> {
        let client = Client::new();
        let host = &self.target.host;
        let known: TokensBody = fetch(&client, host, "/tokens").await?;
        let id = resolve_token_id(self.token.trim(), &known)?;

        let path = format!("/tokens/{}", percent_encode(id.as_bytes(), NON_ALPHANUMERIC));
        let response = client.send_json(Method::DELETE, host, &path, None).await?;
        output::from_json(&response.json()?)
    }
}

/// Resolves a token, an ID or a name to the identifier for the revocation request. This is normally
/// the token's ID. If the user passed a token that the node does not list, it is the token itself.
fn resolve_token_id(text: &str, known: &TokensBody) -> Result<String, CliError> {
    // Ignore nameless entries. Release 0.2.0 created one whenever it revoked an unknown ID.
    let is_listed =
        |id: &str| known.tokens.iter().any(|token| token.id == id && !token.name.is_empty());

    if let Some(start) = TokenSigner::find_token_offset(text) {
        let token = text[start..].trim_end();
        let id = TokenSigner::unverified_claims(token)
            .map(|claims| claims.id.0)
            .filter(|id| is_listed(id));
        return Ok(id.unwrap_or_else(|| token.to_owned()));
    }
    if is_listed(text) {
        return Ok(text.to_owned());
    }
    if let Some(id) = find_id_by_name(text, known)? {
        return Ok(id);
    }

    // An ID that this node does not list may still be known to another member.
    if let Some(id) = AccessTokenId::parse(text) {
        return Ok(id.0);
    }

    // Do not echo input that is too long to be a name, because it may be a mistyped secret token.
    let printable = if text.len() > 64 { "that you specified" } else { text };
    Err(CliError::NotFound(format!("no token has the name or id {printable}")))
}

/// Returns the ID of the token with this name. Fails if several unrevoked tokens share the name.
fn find_id_by_name(name: &str, known: &TokensBody) -> Result<Option<String>, CliError> {
    let matching = || known.tokens.iter().filter(|token| token.name == name);
    let active_ids: Vec<&str> =
        matching().filter(|token| !token.revoked).map(|token| token.id.as_str()).collect();

    match active_ids[..] {
        [id] => Ok(Some(id.to_owned())),
        // A token shows as revoked even if the revocation did not reach a majority, so allow
        // revoking it again.
        [] => Ok(matching().max_by_key(|token| token.created_ms).map(|token| token.id.clone())),
        _ => Err(CliError::Usage(format!(
            "{} tokens have this name; revoke them by their ids: {}",
            active_ids.len(),
            active_ids.join(", ")
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(id: &str, name: &str, revoked: bool) -> TokenBody {
        let read = vec![String::new(), "a/".to_owned()];
        TokenBody { id: id.into(), name: name.into(), read, revoked, ..TokenBody::default() }
    }

    #[test]
    fn token_is_revoked_by_id_or_unique_name() {
        let tokens = vec![
            token("1", "shop", false),
            token("2", "shop", true),
            token("3", "bot", false),
            token("4", "bot", false),
            token("5", "old", true),
        ];
        let known = TokensBody { tokens };
        let id = |text: &str| resolve_token_id(text, &known).ok();

        let unlisted = "0c59d0d4a3b1";
        assert_eq!(
            [id("shop"), id("4"), id(unlisted)],
            ["1", "4", unlisted].map(|id| Some(id.to_owned()))
        );
        assert_eq!([id("bot"), id("shpo")], [None, None]);
        assert_eq!(id("0C59D0D4A3B1").as_deref(), Some(unlisted));
        assert_eq!(id("old").as_deref(), Some("5"), "a failed revocation can be retried");
    }

    #[test]
    fn permissions_are_listed_in_words() {
        let permissions = |revoked| token_row(&token("1", "shop", revoked))[2].clone();
        assert_eq!(permissions(false), "read every key, read a/");
        assert_eq!(permissions(true), "nothing: revoked");
    }
}
