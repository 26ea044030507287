//! Describes why a certificate is not accepted.

use std::fmt;

use coracle_proto::credentials::CertificateInfo;
use coracle_proto::utc::{date, time_of_day};
use rustls::CertificateError;

/// Characters quoted from a name in a certificate. Any stranger can choose it, and it is logged.
const NAME_CHARS_MAX: usize = 100;

/// What is wrong with a certificate.
#[derive(Clone, Debug)]
pub(super) struct Defect {
    /// Selects the TLS alert.
    pub(super) kind: CertificateError,
    /// A sentence that names the certificate.
    pub(super) cause: String,
}

impl Defect {
    /// Creates a defect; `what` completes "the certificate of NAME".
    pub(super) fn new(kind: CertificateError, of: &CertificateInfo, what: &str) -> Defect {
        let name = of.names.first().unwrap_or(&of.subject);
        Defect { kind, cause: format!("the certificate of {} {what}", printable(name)) }
    }

    /// Explains an error of rustls's chain verification, which required `usage`.
    pub(super) fn of_chain(error: rustls::Error, of: &CertificateInfo, usage: &str) -> Defect {
        let rustls::Error::InvalidCertificate(kind) = error else {
            return Defect::new(CertificateError::BadEncoding, of, &format!("is invalid: {error}"));
        };
        let subject = |is_own| if is_own { "" } else { "depends on a CA certificate that " };
        let what = match &kind {
            CertificateError::ExpiredContext { time, not_after } => {
                let at_ms = not_after.as_secs() * 1_000;
                let (subject, at) = (subject(of.expires_at_ms == Some(at_ms)), format_time(at_ms));
                format!("{subject}expired on {at} {}", clock_note(time.as_secs() * 1_000))
            }
            CertificateError::NotValidYetContext { time, not_before } => {
                let at_ms = not_before.as_secs() * 1_000;
                let (subject, at) = (subject(of.starts_at_ms == at_ms), format_time(at_ms));
                format!("{subject}is not valid until {at} {}", clock_note(time.as_secs() * 1_000))
            }
            // Another cluster's CA can have the same name, and then only the signature differs.
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                let issuer = printable(&of.issuer);
                let what = format!("is signed by a CA that this cluster does not trust ({issuer})");
                return Defect::new(CertificateError::UnknownIssuer, of, &what);
            }
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
                format!("lacks the usage \"{usage}\"")
            }
            _ if of.is_authority => "is a CA's, which can only sign others".to_owned(),
            other => format!("is invalid: {other}"),
        };
        Defect::new(kind, of, &what)
    }
}

impl fmt::Display for Defect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.cause)
    }
}

/// Points at the other possible cause of a validity error. Gives only the day, because a refusal is
/// logged again whenever its text changes.
pub(super) fn clock_note(now_ms: u64) -> String {
    format!("(unless the verifying node's clock is wrong: it shows {})", date(now_ms))
}

fn printable(name: &str) -> String {
    name.chars().filter(|char| !char.is_control()).take(NAME_CHARS_MAX).collect()
}

/// Formats milliseconds since 1970 as `2030-01-31 23:59:59 UTC`.
pub fn format_time(ms: u64) -> String {
    format!("{} {} UTC", date(ms), time_of_day(ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_formatted_in_utc() {
        assert_eq!(format_time(0), "1970-01-01 00:00:00 UTC");
        assert_eq!(format_time(1_709_251_199_999), "2024-02-29 23:59:59 UTC");
        assert_eq!(format_time(253_370_764_800_000), "9999-01-01 00:00:00 UTC");
    }
}
