//! Safe wrappers for system calls that the standard library does not offer. They use rustix, except
//! for the clocks and for the calls that rustix lacks.

use std::io;

mod address;
mod allocator;
mod children;
mod clocks;
mod events;
mod files;
mod liveness;
mod machine;
mod packet_info;
mod passing;
mod process;
mod resources;
mod sockets;

pub use address::RawAddress;
pub use allocator::{
    HeapLimit, fit_allocator_to_address_space, keep_freed_buffers, release_freed_buffers,
};
pub use children::{Reaped, adopt_orphans, reap, send_signal};
pub use clocks::{
    boot_time, cpu_times, monotonic_millis, monotonic_time, thread_cpu_time, unix_millis,
};
pub use events::{Poller, await_input, drain_event, event, signal_event};
pub use files::{
    check_holes, check_writable, exit_if_mapping_fails, file_system, free_bytes, has_writer,
    ignore_file_size_signal, lock_contents, map_file, overwrite_in_place, reserve_files,
    reserve_space, set_umask, total_bytes, unique_mount_id, use_direct_io, use_page_cache,
    writeback_error,
};
pub use liveness::{has_hung_up, reset_on_close, set_acknowledge_timeout, set_keepalive};
pub(crate) use machine::kernel_version;
pub use machine::{host_name, interface_addresses, kernel_release};
pub use packet_info::PacketInfo;
pub use passing::{
    PASSED_DESCRIPTORS_MAX, receive_descriptors, send_with_descriptors, take_inherited,
};
pub use process::{
    Daemon, Signal, User, become_user, block_signals, daemonize, find_user, fork, is_root,
    kill_with_parent, leave_session, request_by_signal, user_id, wait_for_signal,
};
pub use resources::{
    Limit, Resource, allowed_processors, limit, lock_all_memory, pin_thread, raise_limit,
    run_in_background, use_short_slices,
};
pub use sockets::{
    SocketEnd, acknowledge_now, arrived_bytes, bind_tcp, bind_udp, is_listening, limit_unsent,
    listen, listen_again, listen_tcp, peer_user, receive_now, send_buffer_bytes, send_now,
    set_low_water, socket_address, socket_path, stop_listening, stop_sending, time_since_data,
    unacknowledged_bytes,
};

fn checked(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

#[cfg(test)]
mod tests;
