// Opens the byte stream under a connection: to any address of a name, or through a web proxy.
//
// $HTTPS_PROXY may be the only way to the nodes, or be meant for the web alone. So the client tries
// both ways, and gives a head start to the one that has last worked, at first the proxy.

package coracle

import (
	"bufio"
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

// headStart is how long a silent way holds up the next one, as in RFC 8305.
const headStart = 250 * time.Millisecond

// way is one way to reach a node.
type way func(context.Context) (net.Conn, error)

// dialer opens one byte stream after another for a gRPC connection.
type dialer struct {
	prefersDirect *atomic.Bool // Shared by the client's dialers.
	// unproven is the way of the last stream, until a call has used it: true for the direct one. A
	// proxy or a firewall may accept a stream and then spoil it, so the other way goes first next.
	unproven atomic.Pointer[bool]
}

func (d *dialer) dial(ctx context.Context, address string) (net.Conn, error) {
	if path, isSocket := strings.CutPrefix(address, "unix:"); isSocket { // The end of a tunnel.
		return new(net.Dialer).DialContext(ctx, "unix", strings.TrimPrefix(path, "//"))
	}
	direct := func(ctx context.Context) (net.Conn, error) { return dialDirect(ctx, address) }
	proxy, _ := http.ProxyFromEnvironment(&http.Request{URL: &url.URL{Scheme: "https", Host: address}})
	if proxy == nil {
		return direct(ctx)
	}
	ways := []way{func(ctx context.Context) (net.Conn, error) { return dialProxy(ctx, proxy, address) }, direct}
	if last := d.unproven.Load(); last == nil && d.prefersDirect.Load() || last != nil && !*last {
		slices.Reverse(ways)
	}
	conn, err := race(ctx, ways)
	if err == nil {
		_, isTunnel := conn.(tunnel)
		isDirect := !isTunnel
		d.unproven.Store(&isDirect)
	}
	return conn, err
}

// prove records that the last stream has passed the handshakes of TLS and HTTP/2.
func (d *dialer) prove() {
	if isDirect := d.unproven.Swap(nil); isDirect != nil {
		d.prefersDirect.Store(*isDirect)
	}
}

// dialDirect connects to any address of a name. Go's own dialer gives each at least 2 s, so that a
// few machines that are off would use up the time.
func dialDirect(ctx context.Context, address string) (net.Conn, error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	hosts, err := resolve(ctx, cmp.Or(host, "localhost"))
	if err != nil {
		return nil, err
	}
	var ways []way
	for _, host := range hosts {
		ways = append(ways, func(ctx context.Context) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "tcp", net.JoinHostPort(host, port))
		})
	}
	return race(ctx, ways)
}

// tunnel is a stream through a proxy.
type tunnel struct {
	net.Conn
	reader *bufio.Reader // It may hold the node's first bytes.
}

func (t tunnel) Read(data []byte) (int, error) { return t.reader.Read(data) }

// dialProxy asks a web proxy for a tunnel, as gRPC would.
func dialProxy(ctx context.Context, proxy *url.URL, address string) (net.Conn, error) {
	conn, err := dialDirect(ctx, net.JoinHostPort(proxy.Hostname(), cmp.Or(proxy.Port(), "80")))
	if err != nil {
		return nil, fmt.Errorf("the proxy %s: %w", proxy.Host, err)
	}
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	request := &http.Request{Method: http.MethodConnect, URL: &url.URL{Host: address}, Header: http.Header{}}
	if request.Header.Set("User-Agent", userAgent); proxy.User != nil {
		password, _ := proxy.User.Password()
		login := base64.StdEncoding.EncodeToString([]byte(proxy.User.Username() + ":" + password))
		request.Header.Set("Proxy-Authorization", "Basic "+login)
	}
	t := tunnel{conn, bufio.NewReader(conn)}
	_ = request.Write(conn) // Reading reports a failure.
	response, err := http.ReadResponse(t.reader, request)
	if !stop() {
		err = ctx.Err()
	} else if err == nil && response.StatusCode != http.StatusOK {
		err = errors.New(response.Status)
	}
	if err != nil {
		conn.Close()
		return nil, fmt.Errorf("the proxy %s: %w", proxy.Host, err)
	}
	return t, nil
}

// race returns the first stream that opens. Each way begins after the head start of the one before
// it, or after a failure.
func race(ctx context.Context, ways []way) (net.Conn, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	opened, failed := make(chan net.Conn), make(chan error, len(ways))
	try := func(open way) {
		conn, err := open(ctx)
		if err != nil {
			failed <- err
			return
		}
		select {
		case opened <- conn:
		case <-ctx.Done():
			conn.Close()
			failed <- ctx.Err()
		}
	}
	var problems []string
	for begun := 0; len(problems) < len(ways); {
		var next <-chan time.Time
		if begun < len(ways) {
			go try(ways[begun])
			begun, next = begun+1, time.After(headStart)
		}
		select {
		case conn := <-opened:
			return conn, nil
		case err := <-failed:
			problems = append(problems, err.Error())
		case <-next:
		}
	}
	return nil, errors.New(strings.Join(problems, "; "))
}
