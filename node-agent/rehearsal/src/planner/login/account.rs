//! Invents credentials for a consumer, so that a rehearsal's requests pass authentication plugins.
//! They become rows (entities) in the document, the temporary Kong's declarative configuration.
//!
//! All values follow from the consumer's id, so equal gateways give equal plans. The rows have only
//! fields that every Kong since 3.0 knows.

use kctl_kong_config::compare::named_id;
use kctl_router::entities::{EntityKind, EntitySource, row};
use serde_json::{Value, json};

use super::auth_plugin::{AuthPlugin, Mechanism};
use super::{present, signed_tokens};
use crate::planner::INVENTED_TAG;
use crate::planner::credentials::read_key_claim;

/// The start of 2024. Otherwise, each Kong of a rehearsal would fill in its own time.
pub const CREATED_AT: u64 = 1_704_067_200;
/// With so many hexadecimal digits, a name differs from all others in the document.
const NAME_DIGITS: usize = 12;
const OAUTH2_CLIENTS: &str = "oauth2_credentials";
const OAUTH2_TOKENS: &str = "oauth2_tokens";

/// An entity that belongs to a consumer.
pub struct InventedRow {
    pub table: &'static str,
    pub consumer_id: String,
    pub row: Value,
}

/// A token for `jwt`, and the credential that Kong needs to accept it.
pub struct JwtCredential {
    pub text: String,
    pub row: InventedRow,
}

#[derive(Clone)]
pub struct ConsumerAccount {
    consumer_id: String,
    /// The username, issuer or client in its credentials.
    pub name: String,
    /// Its key and password: 32 hexadecimal digits, which are also valid Base64.
    pub secret: String,
}

impl ConsumerAccount {
    pub fn of(consumer_id: &str) -> Self {
        let derive = |purpose: &str| named_id(purpose, consumer_id).replace('-', "");
        Self {
            consumer_id: consumer_id.to_owned(),
            name: format!("kctl-{}", &derive("invented names")[..NAME_DIGITS]),
            secret: derive("invented secrets"),
        }
    }

    pub fn invent(number: usize) -> Self {
        Self::of(&named_id("invented consumers", &number.to_string()))
    }

    /// The token for `oauth2`. Each configuration has its own, because their scopes differ.
    pub fn derive_token(&self, auth: &AuthPlugin) -> String {
        named_id(&self.secret, &auth.config_id).replace('-', "")
    }

    pub fn write_consumer(&self) -> Value {
        json!({
            "id": self.consumer_id,
            "created_at": CREATED_AT,
            "username": self.name,
            "custom_id": format!("{}-id", self.name),
            "tags": [INVENTED_TAG],
        })
    }

    pub fn write_acl(&self, group: &str) -> InventedRow {
        self.complete_row(EntityKind::Acls.table(), json!({"group": group}))
    }

    /// Writes the rows that `auth` looks up.
    pub fn write_credential(
        &self,
        auth: &AuthPlugin,
        source: &dyn EntitySource,
    ) -> Vec<InventedRow> {
        let (kind, row) = match auth.mechanism {
            Mechanism::Oauth2 => return self.write_client_and_token(auth),
            Mechanism::Key => (EntityKind::KeyAuths, json!({"key": self.secret})),
            Mechanism::Jwt => (
                EntityKind::Jwts,
                json!({"key": self.name, "secret": self.secret, "algorithm": "HS256"}),
            ),
            Mechanism::Basic => (
                EntityKind::BasicAuths,
                json!({"username": self.name, "password": self.write_password(source)}),
            ),
            Mechanism::Hmac => (
                EntityKind::HmacAuths,
                json!({"username": self.name, "secret": self.secret}),
            ),
        };
        vec![self.complete_row(kind.table(), row)]
    }

    /// Builds a JWT with `algorithm`. kctl signs an `HS*` token itself, and ships a signed token
    /// for the other algorithms. `None` if it ships none that `auth` accepts.
    pub fn sign_with(&self, algorithm: &str, auth: &AuthPlugin) -> Option<JwtCredential> {
        let signer = Self {
            name: format!("{}-{algorithm}", self.name),
            ..self.clone()
        };
        let mut row = json!({"key": signer.name, "secret": self.secret, "algorithm": algorithm});
        let text = if algorithm.starts_with("HS") {
            present::write_jwt(auth, &signer, algorithm)
        } else {
            let token = signed_tokens::find(algorithm, read_key_claim(&auth.fields))?;
            row["key"] = json!(token.name_key());
            row["rsa_public_key"] = json!(token.write_pem());
            token.text.to_owned()
        };
        let row = signer.complete_row(EntityKind::Jwts.table(), row);
        Some(JwtCredential { text, row })
    }

    /// Kong hashes all passwords of a document or none. So this one is plain if the real passwords
    /// in `source` are, and otherwise hashed.
    fn write_password(&self, source: &dyn EntitySource) -> String {
        if source.has_plain_passwords() {
            return self.secret.clone();
        }
        // As in kong/plugins/basic-auth/crypto.lua.
        let salted = format!("{}{}", self.secret, self.consumer_id);
        sha1_smol::Sha1::from(salted).digest().to_string()
    }

    /// A Kong without a database cannot issue tokens, but it accepts those of its document.
    fn write_client_and_token(&self, auth: &AuthPlugin) -> Vec<InventedRow> {
        let fields = json!({
            "name": self.name,
            "client_id": self.name,
            "client_secret": self.secret,
            "hash_secret": false,
        });
        let client = self.complete_row(OAUTH2_CLIENTS, fields);
        let access_token = self.derive_token(auth);
        let scope = row::texts(&auth.fields["scopes"]).join(" ");
        let token = InventedRow {
            table: OAUTH2_TOKENS,
            consumer_id: self.consumer_id.clone(),
            row: json!({
                "id": named_id(OAUTH2_TOKENS, &access_token),
                "created_at": CREATED_AT,
                "credential": row::id(&client.row),
                "access_token": access_token,
                // It never expires.
                "expires_in": 0,
                "authenticated_userid": self.name,
                "scope": (!scope.is_empty()).then_some(&scope),
            }),
        };
        vec![client, token]
    }

    /// Adds the fields that every row of this consumer has.
    fn complete_row(&self, table: &'static str, mut row: Value) -> InventedRow {
        row["id"] = json!(named_id(table, &self.name));
        row["created_at"] = json!(CREATED_AT);
        row["consumer"] = json!(self.consumer_id);
        row["tags"] = json!([INVENTED_TAG]);
        InventedRow {
            table,
            consumer_id: self.consumer_id.clone(),
            row,
        }
    }
}
