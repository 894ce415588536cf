//! Finds targets in DNS. The C library sends the queries, so `/etc/resolv.conf` applies with all its options.

use std::ffi::{CString, c_char, c_int};
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, bail, ensure};
use serde::Deserialize;
use simple_dns::rdata::RData;
use simple_dns::{Packet, TYPE};

use super::DiscoveredLabels;
use crate::apps::config_file::{Quantity, UnknownFields};

/// The class `IN` (RFC 1035).
const CLASS_INTERNET: c_int = 1;

/// The values of `h_errno` which say that the name does not exist, or has no record of the type (`<netdb.h>`).
const HOST_NOT_FOUND: c_int = 1;
const NO_DATA: c_int = 4;

unsafe extern "C" {
    /// See resolver(3). It has been a part of the C library itself since glibc 2.34.
    fn res_search(
        name: *const c_char,
        class: c_int,
        r#type: c_int,
        answer: *mut u8,
        length: c_int,
    ) -> c_int;

    fn __h_errno_location() -> *mut c_int;
}

#[derive(Deserialize)]
pub struct DnsConfig {
    names: Vec<String>,
    r#type: Option<String>,
    port: Option<u16>,
    pub(super) refresh_interval: Option<Quantity>,
    #[serde(flatten)]
    unknown: UnknownFields,
}

#[derive(Clone)]
pub(super) struct DnsQuery {
    name: String,
    r#type: TYPE,
    /// The port of the targets, unless the records have one.
    port: u16,
}

impl DnsConfig {
    pub(super) fn into_queries(self) -> anyhow::Result<Vec<DnsQuery>> {
        self.unknown.refuse("dns_sd_configs.")?;
        let r#type = match self.r#type.as_deref().map(str::to_uppercase).as_deref() {
            None | Some("SRV") => TYPE::SRV,
            Some("A") => TYPE::A,
            Some("AAAA") => TYPE::AAAA,
            Some("MX") => TYPE::MX,
            Some("NS") => TYPE::NS,
            Some(_) => bail!("the type of dns_sd_configs must be SRV, A, AAAA, MX or NS"),
        };
        let port = self.port.unwrap_or_default();
        ensure!(
            port > 0 || r#type == TYPE::SRV,
            "dns_sd_configs needs a port, unless its type is SRV"
        );
        Ok(self
            .names
            .into_iter()
            .map(|name| DnsQuery { name, r#type, port })
            .collect())
    }
}

impl DnsQuery {
    pub(super) async fn resolve(&self) -> anyhow::Result<Vec<DiscoveredLabels>> {
        let query = self.clone();
        let Some(response) = tokio::task::spawn_blocking(move || query.send()).await?? else {
            return Ok(Vec::new());
        };

        let packet = Packet::parse(&response)
            .with_context(|| format!("the response for {} is not valid", self.name))?;
        let mut targets: Vec<_> = packet
            .answers
            .iter()
            .filter_map(|record| self.target(&record.rdata))
            .collect();
        // Servers rotate their records.
        targets.sort();
        Ok(targets)
    }

    /// Returns the response, or `None` if there is no such record. It blocks.
    fn send(&self) -> anyhow::Result<Option<Vec<u8>>> {
        let name = CString::new(self.name.as_str())?;
        let mut response = vec![0; u16::MAX.into()];
        // SAFETY: the name ends in NUL, and the buffer has the stated length. The resolver has a state for each thread.
        let length = unsafe {
            res_search(
                name.as_ptr(),
                CLASS_INTERNET,
                u16::from(self.r#type).into(),
                response.as_mut_ptr(),
                u16::MAX.into(),
            )
        };
        if let Ok(length) = usize::try_from(length) {
            response.truncate(length);
            return Ok(Some(response));
        }

        // SAFETY: the function returns the address of a variable of this thread.
        match unsafe { *__h_errno_location() } {
            HOST_NOT_FOUND | NO_DATA => Ok(None),
            _ => bail!("no name server has resolved {}", self.name),
        }
    }

    fn target(&self, record: &RData<'_>) -> Option<DiscoveredLabels> {
        let mut labels = DiscoveredLabels::new();
        let mut set =
            |name: &str, value: String| labels.insert(format!("__meta_dns_{name}"), value);
        set("name", self.name.clone());

        let port = self.port;
        let with_port = |address: IpAddr| SocketAddr::new(address, port).to_string();
        let address = match record {
            RData::A(record) => with_port(IpAddr::V4(record.address.into())),
            RData::AAAA(record) => with_port(IpAddr::V6(record.address.into())),
            RData::SRV(record) => {
                set("srv_record_target", format!("{}.", record.target));
                set("srv_record_port", record.port.to_string());
                format!("{}:{}", record.target, record.port)
            }
            RData::MX(record) => {
                set("mx_record_target", format!("{}.", record.exchange));
                format!("{}:{port}", record.exchange)
            }
            RData::NS(record) => {
                set("ns_record_target", format!("{}.", record.0));
                format!("{}:{port}", record.0)
            }
            _ => return None,
        };
        labels.insert("__address__".to_owned(), address);
        Some(labels)
    }
}
