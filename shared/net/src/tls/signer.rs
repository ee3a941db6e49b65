//! Signs certificates with the key of an authority that other tools may have made.
//!
//! rcgen reads only keys in PKCS #8, and keeps one value for each attribute of the issuer's name,
//! which breaks names such as `DC=example, DC=com`. So rustls reads the key, and the name is copied
//! byte for byte.

use std::sync::Arc;

use kctl_protocol::fault::Fault;
use rcgen::{
    CertificateParams, Issuer, KeyIdMethod, PublicKeyData, SignatureAlgorithm, SigningKey,
};
use rustls::SignatureScheme;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::extensions::ParsedExtension;

use super::{invalid, parse, provider};

/// The supported signature algorithms, as rustls and as rcgen name them.
const ALGORITHMS: [(SignatureScheme, &SignatureAlgorithm); 4] = [
    (
        SignatureScheme::ECDSA_NISTP256_SHA256,
        &rcgen::PKCS_ECDSA_P256_SHA256,
    ),
    (
        SignatureScheme::ECDSA_NISTP384_SHA384,
        &rcgen::PKCS_ECDSA_P384_SHA384,
    ),
    (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
    (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
];
/// Positions in a certificate, which is a sequence of the signed fields, the signature's algorithm
/// and the signature.
const SIGNED_FIELDS_PART: usize = 0;
const ALGORITHM_PART: usize = 1;
/// Position of the issuer among the signed fields of a certificate (RFC 5280, section 4.1).
const ISSUER_FIELD: usize = 3;

pub(super) struct Signer {
    key: Box<dyn rustls::sign::Signer>,
    algorithm: &'static SignatureAlgorithm,
    public_key: Vec<u8>,
    /// The authority's name, DER.
    name: Vec<u8>,
    /// The authority's subject key identifier, if its certificate has one.
    key_id: Option<Vec<u8>>,
}

impl Signer {
    /// Loads an authority's private `key` from PEM, and checks that it belongs to `certificate`.
    pub(super) fn new(certificate: &CertificateDer<'_>, key: &str) -> Result<Self, Fault> {
        let key = load_private_key(key)?;
        let certificate = parse(certificate)?;
        let belongs_to_certificate = key
            .public_key()
            .is_some_and(|public_key| public_key.as_ref() == certificate.public_key().raw);
        if !belongs_to_certificate {
            return Err(invalid(
                "the key does not belong to the first certificate of the authority",
            ));
        }

        let (key, algorithm) = ALGORITHMS
            .into_iter()
            .find_map(|(scheme, algorithm)| Some((key.choose_scheme(&[scheme])?, algorithm)))
            .ok_or_else(unsupported_key)?;
        let key_id = certificate.iter_extensions().find_map(|extension| {
            match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
                _ => None,
            }
        });
        let public_key = certificate.public_key().subject_public_key.data.to_vec();
        Ok(Self {
            key,
            algorithm,
            public_key,
            name: certificate.subject().as_raw().to_vec(),
            key_id,
        })
    }

    /// Issues the certificate for `key`, as PEM. rcgen writes an unsigned draft; this replaces the
    /// issuer's name in it and signs the result.
    pub(super) fn certify(
        &self,
        mut params: CertificateParams,
        key: &impl PublicKeyData,
    ) -> Result<String, Fault> {
        // The new certificate names the authority's key identifier, if there is one.
        params.use_authority_key_identifier_extension = self.key_id.is_some();
        let mut issuer_params = CertificateParams::default();
        issuer_params.key_identifier_method =
            KeyIdMethod::PreSpecified(self.key_id.clone().unwrap_or_default());
        let draft = params
            .signed_by(key, &Issuer::new(issuer_params, Unsigned(self)))
            .map_err(invalid)?;

        // rcgen has just written the draft, so it has all the positions that are indexed here.
        let parts = split_der_sequence(draft.der())?;
        let mut to_be_signed = split_der_sequence(&parts[SIGNED_FIELDS_PART])?;
        to_be_signed[ISSUER_FIELD].clone_from(&self.name);
        let to_be_signed = join_der_sequence(&to_be_signed);

        let signature = self.key.sign(&to_be_signed).map_err(invalid)?;
        let signature =
            yasna::construct_der(|out| out.write_bitvec_bytes(&signature, signature.len() * 8));
        let certificate = pem::Pem::new(
            "CERTIFICATE",
            join_der_sequence(&[to_be_signed, parts[ALGORITHM_PART].clone(), signature]),
        );
        Ok(pem::encode_config(
            &certificate,
            pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF),
        ))
    }
}

fn load_private_key(key: &str) -> Result<Arc<dyn rustls::sign::SigningKey>, Fault> {
    if key.contains("ENCRYPTED") {
        return Err(invalid("the authority's key has a password")
            .hint("write it without one: openssl pkey -in KEY -out PLAIN-KEY"));
    }
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
        .map_err(|_| invalid("the authority's key is no PEM key in PKCS #8, PKCS #1 or SEC 1"))?;
    provider()
        .key_provider
        .load_private_key(key)
        .map_err(|_| unsupported_key())
}

fn unsupported_key() -> Fault {
    invalid("the authority's key must be RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519")
}

fn split_der_sequence(sequence: &[u8]) -> Result<Vec<Vec<u8>>, Fault> {
    yasna::parse_der(sequence, |reader| {
        reader.collect_sequence_of(|field| field.read_der())
    })
    .map_err(invalid)
}

fn join_der_sequence(fields: &[Vec<u8>]) -> Vec<u8> {
    yasna::construct_der(|out| {
        out.write_sequence(|out| fields.iter().for_each(|field| out.next().write_der(field)))
    })
}

/// Lets rcgen write a certificate that gets its signature afterwards.
struct Unsigned<'a>(&'a Signer);

impl PublicKeyData for Unsigned<'_> {
    fn der_bytes(&self) -> &[u8] {
        &self.0.public_key
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.0.algorithm
    }
}

impl SigningKey for Unsigned<'_> {
    fn sign(&self, _: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(Vec::new())
    }
}
