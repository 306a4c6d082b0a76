//! The control messages `IP_PKTINFO` and `IPV6_PKTINFO`, which carry the local address of a
//! datagram. Without them, a socket on all addresses replies from the one that routing prefers, and
//! a client that asked another one drops the reply.

use std::mem::{offset_of, size_of};
use std::net::{IpAddr, Ipv6Addr};

use libc::{cmsghdr, in_pktinfo, in6_pktinfo};

const HEADER_BYTES: usize = size_of::<cmsghdr>();

/// A control message that sets the source address of a datagram.
#[repr(C, align(8))]
pub struct PacketInfo {
    bytes: [u8; Self::BYTES_MAX],
    length: usize,
}

impl PacketInfo {
    /// Space for the message of IPv6, the longer one, with its padding.
    pub const BYTES_MAX: usize =
        (HEADER_BYTES + size_of::<in6_pktinfo>()).next_multiple_of(size_of::<usize>());

    /// Creates the message for `source`. It names no interface, so routing still chooses one.
    pub fn of(source: IpAddr) -> Self {
        let mut bytes = [0; Self::BYTES_MAX];
        let mut put = |at: usize, field: &[u8]| bytes[at..at + field.len()].copy_from_slice(field);
        let (level, kind, data_bytes) = match source {
            IpAddr::V4(v4) => {
                put(HEADER_BYTES + offset_of!(in_pktinfo, ipi_spec_dst), &v4.octets());
                (libc::IPPROTO_IP, libc::IP_PKTINFO, size_of::<in_pktinfo>())
            }
            IpAddr::V6(v6) => {
                put(HEADER_BYTES + offset_of!(in6_pktinfo, ipi6_addr), &v6.octets());
                (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO, size_of::<in6_pktinfo>())
            }
        };
        let length = HEADER_BYTES + data_bytes;
        put(0, &length.to_ne_bytes());
        put(offset_of!(cmsghdr, cmsg_level), &level.to_ne_bytes());
        put(offset_of!(cmsghdr, cmsg_type), &kind.to_ne_bytes());
        Self { bytes, length }
    }

    /// Reads the source address for a reply from the control data of a received datagram. Returns
    /// `None` if the kernel should choose it.
    pub fn reply_source(control: &[u8]) -> Option<IpAddr> {
        let level = i32::from_ne_bytes(field(control, offset_of!(cmsghdr, cmsg_level))?);
        let kind = i32::from_ne_bytes(field(control, offset_of!(cmsghdr, cmsg_type))?);
        let data = control.get(HEADER_BYTES..)?;
        match (level, kind) {
            // For a broadcast, this field has the address of the interface.
            (libc::IPPROTO_IP, libc::IP_PKTINFO) => {
                field::<4>(data, offset_of!(in_pktinfo, ipi_spec_dst)).map(IpAddr::from)
            }
            (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) => {
                let asked = Ipv6Addr::from(field::<16>(data, offset_of!(in6_pktinfo, ipi6_addr))?);
                (!asked.is_multicast()).then_some(asked.into())
            }
            _ => None,
        }
    }

    /// The message in the kernel's format.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

fn field<const BYTES: usize>(bytes: &[u8], at: usize) -> Option<[u8; BYTES]> {
    bytes.get(at..)?.first_chunk().copied()
}
