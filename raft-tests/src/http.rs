//! A blocking HTTP/1.1 client for one request per connection, independent of hasup's own clients.

use std::fmt;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// An HTTP request that asks the server to close the connection after responding.
#[derive(Debug, Clone)]
pub struct HttpRequest {
    address: String,
    /// The request line and the headers, except `Content-Length`.
    head: String,
    body: Vec<u8>,
    timeout: Option<Duration>,
}

impl HttpRequest {
    /// Creates a request to `address` (`host:port`). `method_and_path` is sent as it is, such as `GET /metrics`.
    pub fn new(address: &str, method_and_path: &str) -> Self {
        let head = format!("{method_and_path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n");
        Self { address: address.to_owned(), head, body: Vec::new(), timeout: None }
    }

    /// Adds a header.
    #[must_use]
    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.head += &format!("{name}: {value}\r\n");
        self
    }

    /// Sets the body.
    #[must_use]
    pub fn body(self, body: impl Into<Vec<u8>>) -> Self {
        Self { body: body.into(), ..self }
    }

    /// Sets the timeout of each read and write. By default there is none.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Returns the bytes of the request with the given `Content-Length`, which may differ from the body's length.
    pub fn to_bytes(&self, content_length: usize) -> Vec<u8> {
        [format!("{}Content-Length: {content_length}\r\n\r\n", self.head).as_bytes(), &self.body].concat()
    }

    /// Sends the request, and reads the response until the server closes the connection.
    pub fn send(&self) -> io::Result<HttpResponse> {
        let mut bytes = Vec::new();
        self.write()?.read_to_end(&mut bytes)?;
        HttpResponse::parse(&bytes)
            .ok_or_else(|| io::Error::other(format!("not an HTTP response: {:?}", String::from_utf8_lossy(&bytes))))
    }

    /// Sends the request to a server that keeps the connection open, and reads the response up to its `Content-Length`.
    pub fn send_and_read_by_length(&self) -> io::Result<HttpResponse> {
        let mut stream = self.write()?;
        let (mut bytes, mut chunk) = (Vec::new(), [0; 1 << 16]);
        loop {
            match stream.read(&mut chunk)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => bytes.extend_from_slice(&chunk[..count]),
            }
            let is_complete = |it: &HttpResponse| it.header("Content-Length") == Some(&it.body.len().to_string());
            if let Some(response) = HttpResponse::parse(&bytes).filter(is_complete) {
                return Ok(response);
            }
        }
    }

    fn write(&self) -> io::Result<TcpStream> {
        let mut stream = TcpStream::connect(&self.address)?;
        stream.set_read_timeout(self.timeout)?;
        stream.set_write_timeout(self.timeout)?;
        stream.write_all(&self.to_bytes(self.body.len()))?;
        Ok(stream)
    }
}

/// An HTTP response.
pub struct HttpResponse {
    /// The status code.
    pub status: u16,
    /// The status line and the headers.
    head: String,
    /// The body, without chunked encoding.
    pub body: Vec<u8>,
}

impl HttpResponse {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let end = bytes.windows(4).position(|window| window == b"\r\n\r\n")?;
        let head = String::from_utf8_lossy(&bytes[..end]).into_owned();
        let status = head.strip_prefix("HTTP/1.1 ")?.split(' ').next()?.parse().ok()?;
        let response = Self { status, head, body: bytes[end + 4..].to_vec() };
        if response.header("Transfer-Encoding") != Some("chunked") {
            return Some(response);
        }
        let (mut rest, mut body) = (&response.body[..], Vec::new());
        while let Some(line) = rest.windows(2).position(|window| window == b"\r\n") {
            let length = usize::from_str_radix(str::from_utf8(&rest[..line]).ok()?, 16).ok()?;
            body.extend_from_slice(rest.get(line + 2..line + 2 + length)?);
            rest = rest.get(line + length + 4..)?;
        }
        Some(Self { body, ..response })
    }

    /// Returns the value of the first header called `name`, in any case.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(':'));
        headers.find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
    }

    /// Returns the body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Asserts that the status is 200, and parses the body as JSON.
    #[track_caller]
    pub fn json(&self) -> serde_json::Value {
        assert_eq!(self.status, 200, "{self:?}");
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

impl fmt::Debug for HttpResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n\n{}", self.head, self.text())
    }
}
