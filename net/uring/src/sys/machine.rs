//! The names and addresses of this machine.
#![allow(unsafe_code)]

use std::io;
use std::net::IpAddr;

use rustix::system::uname;

use super::RawAddress;

/// The kernel release, such as `6.1.0-18-amd64`.
pub fn kernel_release() -> String {
    uname().release().to_string_lossy().into_owned()
}

/// The major and minor version at the start of a release.
pub(crate) fn kernel_version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|letter: char| !letter.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// The host name, with or without a domain.
pub fn host_name() -> String {
    uname().nodename().to_string_lossy().into_owned()
}

/// The IP addresses of the interfaces that are up.
///
/// Errors: netlink sockets are not allowed.
pub fn interface_addresses() -> io::Result<Vec<IpAddr>> {
    let mut first = std::ptr::null_mut();
    // SAFETY: the pointer is valid for a write.
    if unsafe { libc::getifaddrs(&raw mut first) } != 0 {
        return Err(io::Error::last_os_error());
    }
    let (mut next, mut addresses) = (first, Vec::new());
    // SAFETY: the entries are valid until `freeifaddrs`, and the list ends with a null pointer.
    while let Some(entry) = unsafe { next.as_ref() } {
        next = entry.ifa_next;
        // SAFETY: the address is null or belongs to the list.
        let family = unsafe { entry.ifa_addr.as_ref() }.map(|address| address.sa_family.into());
        let length = match family {
            _ if entry.ifa_flags & libc::IFF_UP as u32 == 0 => continue,
            Some(libc::AF_INET) => size_of::<libc::sockaddr_in>(),
            Some(libc::AF_INET6) => size_of::<libc::sockaddr_in6>(),
            _ => continue,
        };
        // SAFETY: an address of this family has this length.
        let bytes = unsafe { std::slice::from_raw_parts(entry.ifa_addr.cast(), length) };
        addresses.extend(RawAddress::parse(bytes).map(|address| address.ip()));
    }
    // SAFETY: `getifaddrs` has returned the list, and nothing refers to it any more.
    unsafe { libc::freeifaddrs(first) };
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    #[test]
    fn loopback_is_among_the_addresses() {
        assert!(super::interface_addresses().unwrap().contains(&[127, 0, 0, 1].into()));
    }
}
