//! The answers of each port to TLS messages, to health checks, and to the wrong protocol.

#![allow(unsafe_code, reason = "the standard library cannot reset a connection")]

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsRawFd as _;
use std::process::Stdio;

use coracle::tls::Stream;

use crate::operations::assert_has;
use crate::operations::authority::Authority;
use crate::operations::site::{Site, say, until_has};
use crate::operations::tls::without_login;
use crate::support::wait::SOON;

/// Creates a site for one node, and returns its client, peer, admin and metrics addresses.
fn site() -> (Site, [SocketAddr; 4]) {
    let site = Site::new(1);
    Authority::new(&site, "ca").issue(&site, "node", site.host);
    let ports =
        [site.address(1), site.peer_address(1), site.admin_address(1), site.admin_address(2)];
    (site, ports)
}

/// Types `input` into `openssl s_client`, and waits until it prints `answer`.
#[track_caller]
fn openssl(site: &Site, port: SocketAddr, version: &str, input: &str, answer: &str) {
    let line = format!("s_client -connect {port} -cert node.crt -key node.key -msg {version}");
    let log = File::create(site.path("openssl.log")).unwrap();
    let mut command = site.command("openssl", &line);
    command.stdin(Stdio::piped()).stderr(log.try_clone().unwrap()).stdout(log);
    let mut child = command.spawn().unwrap();
    writeln!(child.stdin.as_ref().unwrap(), "{input}").unwrap();
    until_has(answer, || String::from_utf8_lossy(&site.read("openssl.log")).into_owned());
    // This closes its input, which ends it.
    child.wait().unwrap();
}

#[test]
#[ignore = "needs openssl"]
fn tls_messages_are_answered_on_an_idle_connection() {
    let (mut site, [client, peer, admin, _]) = site();
    site.start(1, &without_login("node"));
    // In the output, `<<<` marks a received message.
    let key_update = "<<< TLS 1.3, Handshake [length 0005], KeyUpdate";
    let refusal = "<<< TLS 1.2, Alert [length 0002], warning no_renegotiation";
    let close = "<<< TLS 1.3, Alert [length 0002], warning close_notify";
    for (port, last) in [(client, "quit"), (peer, &"x".repeat(100)), (admin, "x")] {
        openssl(&site, port, "-tls1_3", "K", key_update);
        openssl(&site, port, "-tls1_2", "R", refusal);
        openssl(&site, port, "-tls1_3", last, close);
    }
}

/// Connects, sends `bytes`, and closes or resets the connection.
fn probe(port: SocketAddr, bytes: &[u8], resets: bool) {
    let mut socket = TcpStream::connect(port).unwrap();
    socket.write_all(bytes).unwrap();
    let linger = libc::linger { l_onoff: resets.into(), l_linger: 0 };
    let (fd, length) = (socket.as_raw_fd(), size_of_val(&linger) as libc::socklen_t);
    // SAFETY: the socket is open, and `linger` has the type of this option and outlives the call.
    let result = unsafe {
        libc::setsockopt(fd, libc::SOL_SOCKET, libc::SO_LINGER, (&raw const linger).cast(), length)
    };
    assert_eq!(result, 0);
}

#[test]
fn probes_are_not_logged_and_refusals_are_limited() {
    let (mut site, ports @ [client, peer, admin, metrics]) = site();
    let connector = site.connector("ca", Some("node"));
    let handshake = |site: &Site, port| {
        let socket = TcpStream::connect(port).unwrap();
        socket.set_read_timeout(Some(SOON)).unwrap();
        Stream::connect(socket, Some(&connector), site.host).unwrap_err().to_string()
    };
    // Every log line about a connection has one of these fields.
    let logged = |site: &Site| {
        let output = site.node(1).output();
        let lines =
            output.lines().filter(|line| line.contains("from=") || line.contains("client="));
        Vec::from_iter(lines.map(str::to_owned))
    };

    site.start(1, &format!("--metrics {metrics} {}", without_login("node")));
    for resets in [false, true] {
        ports.into_iter().for_each(|port| probe(port, b"", resets));
        [client, peer, admin].into_iter().for_each(|port| probe(port, &[0x16, 3, 1], resets));
    }
    for port in [client, peer, admin].repeat(3) {
        let mut socket = TcpStream::connect(port).unwrap();
        socket.write_all(b"PING\r\n").unwrap();
        // The node logs before it closes the connection.
        assert_ne!(socket.read_to_end(&mut Vec::new()).unwrap(), 0);
    }
    assert_has(handshake(&site, metrics), "does not speak TLS");
    // Another reason is logged at once, and after all earlier lines.
    site.ctl("status --tls-ca ca.crt").unwrap_err();
    site.wait_for_output(1, "has shown no certificate");
    let lines = logged(&site);
    assert_eq!(lines.len(), 4, "{lines:#?}");
    lines[..3].iter().for_each(|line| assert_has(line, "requires TLS"));

    site.start(1, &format!("--metrics {metrics}"));
    for resets in [false, true] {
        ports.into_iter().for_each(|port| probe(port, b"", resets));
    }
    assert_eq!(say(&mut site.connect(1), "PING"), "PONG");
    assert_has(handshake(&site, client), "does not speak TLS");
    for _ in 0..3 {
        assert_has(handshake(&site, peer), "does it use TLS?");
    }
    assert_has(handshake(&site, admin), "does not speak TLS");
    site.wait_for_output(1, "this port does not use TLS");
    assert_eq!(logged(&site).len(), 2, "{:#?}", logged(&site));
}
