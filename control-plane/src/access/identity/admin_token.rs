//! Makes sure that an administrator can log in to a cluster that requires credentials. Every member
//! runs [`MemberIdentity::ensure_admin_access`] every few seconds; only the leader creates tokens.
//!
//! A new cluster with `https://` addresses requires credentials from its first start, but has
//! neither a certificate authority nor a token. The leader secures it: one commit stores both. In a
//! secured cluster, it only adds a token.

use kctl_net::tls::{Token, fingerprint, read, write_private};
use kctl_protocol::certificate::DAY_MS;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::time::Timestamp;
use kctl_state::state::ClusterState;
use kctl_state::state::access::{AccessChange, Role, TokenPurpose, TokenRecord};

use super::{MemberIdentity, NEW_AUTHORITY_FILE, load_or_create_authority};

/// The file in the data directory that holds a generated token until it is used. An operator who
/// creates this file empty asks the leader for a new token.
const GENERATED_TOKEN_FILE: &str = "admin-token";
/// How long the first administrator may take to log in. Then the leader creates a new token.
const FIRST_LOGIN_MS: u64 = DAY_MS;
/// The lifetime of a token from the setting `tls.admin_token_file`.
const CONFIGURED_TOKEN_MS: u64 = 365 * DAY_MS;

/// Builds the record under which the replicated state keeps the first administrator's token.
fn first_admin_record(token: &Token, is_generated: bool) -> TokenRecord {
    let lifetime_ms = if is_generated {
        FIRST_LOGIN_MS
    } else {
        CONFIGURED_TOKEN_MS
    };
    let purpose = TokenPurpose::Requests {
        role: Role::Admin,
        group: None,
        // A generated token is printed, so it allows only one login.
        once: is_generated,
    };
    TokenRecord::new(
        token.hash(),
        purpose,
        "first administrator".into(),
        Timestamp::now(),
        lifetime_ms,
    )
}

fn has_admin_token(state: &ClusterState) -> bool {
    let now = Timestamp::now();
    let mut tokens = state.access.tokens.values();
    tokens.any(|token| is_cluster_admin(token) && token.is_valid(now))
}

fn is_cluster_admin(token: &TokenRecord) -> bool {
    matches!(
        token.purpose,
        TokenPurpose::Requests {
            role: Role::Admin,
            group: None,
            ..
        }
    )
}

impl MemberIdentity {
    pub(super) async fn ensure_admin_access(&self) -> Result<(), Fault> {
        // In a new cluster, this is false until the commit that secures it.
        let are_tokens_in_force = self.consensus.with_state(|state| state.access.required);
        self.create_token_if_needed().await?;

        if are_tokens_in_force {
            self.delete_used_admin_token();
            // A login to the dashboard needs the cluster's encryption key (in `vault`) for its
            // session cookie. Only the leader can create that key.
            if self.consensus.is_leader() {
                self.vault.ensure_key().await?;
            }
        }
        Ok(())
    }

    /// On the leader, creates a token if the operator asks for one, or if no administrator could
    /// log in.
    async fn create_token_if_needed(&self) -> Result<(), Fault> {
        let has_admin = self.consensus.with_state(has_admin_token);
        let is_locked_out = !has_admin && self.requires_credentials();
        let is_secured = self.consensus.with_state(|state| state.access.is_secured());
        let is_requested = is_secured && self.is_token_file_empty();
        if (is_locked_out || is_requested) && self.consensus.is_leader() {
            if is_secured {
                self.create_admin_token().await?;
            } else {
                self.secure_new_cluster().await?;
            }
        }
        Ok(())
    }

    fn is_token_file_empty(&self) -> bool {
        self.file(GENERATED_TOKEN_FILE)
            .metadata()
            .is_ok_and(|file| file.len() == 0)
    }

    /// Creates and prints a one-time administrator's token in a cluster that is already secured.
    async fn create_admin_token(&self) -> Result<(), Fault> {
        let authority_fingerprint = self.issuer()?;
        let token = Token::new(rand::random(), authority_fingerprint, Vec::new());
        let is_generated = true;
        let change = AccessChange::CreateToken {
            id: token.id(),
            token: first_admin_record(&token, is_generated),
        };
        self.commit_generated_token(change, &token, authority_fingerprint)
            .await
    }

    /// Commits a new cluster's authority and its first administrator's token.
    async fn secure_new_cluster(&self) -> Result<(), Fault> {
        // The cluster needs no authority if the operator provides all certificates.
        let authority = if self.config.tls.cert_file.is_some() {
            None
        } else {
            Some(load_or_create_authority(&self.config)?)
        };
        let authority_fingerprint = match &authority {
            Some(authority) => Some(fingerprint(&authority.certificate)?),
            None => self.issuer()?,
        };

        let token_file = &self.config.tls.admin_token_file;
        let token = match token_file {
            Some(path) => read(path)?.parse()?,
            None => Token::new(rand::random(), authority_fingerprint, Vec::new()),
        };
        let is_generated = token_file.is_none();
        let record = first_admin_record(&token, is_generated);

        let sealed_authority = match authority {
            Some(authority) => Some(self.seal(authority).await?),
            None => None,
        };
        let change = AccessChange::Secure {
            authority: sealed_authority,
            id: token.id(),
            token: record,
            required: true,
        };

        if is_generated {
            return self
                .commit_generated_token(change, &token, authority_fingerprint)
                .await;
        }
        self.commit(change).await?;
        self.delete_new_authority_file();
        Ok(())
    }

    /// Commits the `change` that creates `token`, and hands the token to the operator.
    async fn commit_generated_token(
        &self,
        change: AccessChange,
        token: &Token,
        authority_fingerprint: Option<Digest>,
    ) -> Result<(), Fault> {
        // Write the token before the commit, so that a crash cannot lose it.
        self.write_admin_token(token)?;
        self.commit(change).await?;

        self.delete_new_authority_file();
        self.print_login_command(token, authority_fingerprint)
    }

    /// Deletes the file that held a new authority until the cluster was secured, if it still
    /// exists.
    fn delete_new_authority_file(&self) {
        drop(std::fs::remove_file(self.file(NEW_AUTHORITY_FILE)));
    }

    fn write_admin_token(&self, token: &Token) -> Result<(), Fault> {
        let text = format!("{token}\n");
        write_private(&self.file(GENERATED_TOKEN_FILE), text.as_bytes()).map_err(|e| {
            Fault::new(
                Code::IO,
                format!("cannot write the first administrator's token: {e}"),
            )
        })
    }

    /// Without an authority's fingerprint in the token, the client needs a CA file.
    fn print_login_command(
        &self,
        token: &Token,
        authority_fingerprint: Option<Digest>,
    ) -> Result<(), Fault> {
        let url = self.config.address()?.encrypted().grpc;
        let ca = match &self.config.tls.ca_file {
            Some(path) if authority_fingerprint.is_none() => {
                format!(" --ca-file {}", path.display())
            }
            _ => String::new(),
        };
        // The token stays out of the log, which others may read.
        println!(
            "To administer the cluster, log in once within a day:\n  kctl auth login {url}{ca} \
             --token {token}"
        );
        Ok(())
    }

    /// Deletes the file with the first administrator's token once that is no longer valid. A login
    /// uses the token up, but it may also have expired.
    fn delete_used_admin_token(&self) {
        let path = self.file(GENERATED_TOKEN_FILE);
        let Some(token) = std::fs::read_to_string(&path)
            .ok()
            .and_then(|text| text.parse::<Token>().ok())
        else {
            return;
        };
        let is_valid = self.consensus.with_state(|state| {
            state
                .access
                .find(&token.id(), &token.hash(), Timestamp::now())
                .is_ok()
        });
        if !is_valid {
            drop(std::fs::remove_file(path));
        }
    }
}
