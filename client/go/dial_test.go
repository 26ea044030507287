// Checks the ways to a node: through a web proxy, around it, and among the addresses of a name.

package coracle_test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"coracle"
)

// tunnels has what the web proxy does for a host:port, as a func(net.Conn). It refuses all others.
var tunnels sync.Map

// TestMain names the web proxy, because Go reads that variable only once.
func TestMain(m *testing.M) {
	proxy := must(net.Listen("tcp", "127.0.0.1:0"))
	go func() {
		for conn, err := proxy.Accept(); err == nil; conn, err = proxy.Accept() {
			go serveAsProxy(conn)
		}
	}()
	check(os.Setenv("HTTPS_PROXY", "http://ada:secret@"+proxy.Addr().String()))
	check(os.Unsetenv("NO_PROXY"))
	check(os.Unsetenv("no_proxy"))
	m.Run()
}

func serveAsProxy(conn net.Conn) {
	defer conn.Close()
	request, err := http.ReadRequest(bufio.NewReader(conn))
	if err != nil {
		return
	}
	serve, ok := tunnels.Load(request.Host)
	if ok && request.Header.Get("Proxy-Authorization") == "Basic YWRhOnNlY3JldA==" {
		serve.(func(net.Conn))(conn)
	} else {
		fmt.Fprint(conn, "HTTP/1.1 403 Forbidden\r\n\r\n")
	}
}

// startSilent makes a port of a loopback address answer nothing, like a machine that is off. Linux
// drops what exceeds a listener's backlog.
func startSilent(t *testing.T, last byte, port int) string {
	socket := must(syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, 0))
	t.Cleanup(func() { syscall.Close(socket) })
	host := net.IPv4(127, 0, 0, last)
	check(syscall.Bind(socket, &syscall.SockaddrInet4{Addr: [4]byte(host.To4()), Port: port}))
	check(syscall.Listen(socket, 0))
	filler := must(net.DialTCP("tcp", nil, &net.TCPAddr{IP: host, Port: port}))
	t.Cleanup(func() { filler.Close() })
	return host.String()
}

func TestTheClientFindsAWayToANode(t *testing.T) {
	t.Parallel()
	const accepted = "HTTP/1.1 200 OK\r\n\r\n"
	for name, c := range map[string]struct {
		silent  int  // The name's first addresses.
		isBlind bool // The name lacks the node's address.
		proxy   func(conn net.Conn, node string)
	}{
		"refusing": {},
		"several":  {silent: 4},
		"hanging":  {proxy: func(conn net.Conn, _ string) { io.Copy(io.Discard, conn) }},
		"spoiling": {proxy: func(conn net.Conn, _ string) { fmt.Fprint(conn, accepted) }},
		"needed": {silent: 1, isBlind: true, proxy: func(conn net.Conn, node string) {
			if target, err := net.Dial("tcp", node); err == nil {
				fmt.Fprint(conn, accepted)
				l := &leg{client: conn, node: target}
				go l.forward(target, conn)
				l.forward(conn, target)
			}
		}},
	} {
		t.Run(name, func(t *testing.T) {
			node := startScripted(t, distant("default"))
			port := must(net.ResolveTCPAddr("tcp", node.address)).Port
			var hosts []string
			for i := range c.silent {
				hosts = append(hosts, startSilent(t, byte(2+i), port))
			}
			if !c.isBlind {
				hosts = append(hosts, "127.0.0.1")
			}
			coracle.Hosts.Store(name+".test", hosts)
			address := fmt.Sprint(name, ".test:", port)
			if c.proxy != nil {
				tunnels.Store(address, func(conn net.Conn) { c.proxy(conn, node.address) })
			}
			config := coracle.Config{AddressMap: map[string]string{node.address: address}, Timeout: time.Minute}
			must(node.connect(t, config).Put(ctx, "k", nil))
		})
	}
}

func TestTheClientRemembersThatItsProxyRefuses(t *testing.T) {
	t.Parallel()
	node := startScripted(t, distant("default"))
	link := startRelay(t, node.address)
	_, port, _ := net.SplitHostPort(link.address)
	var asked atomic.Int64
	coracle.Hosts.Store("remembered.test", []string{"127.0.0.1"})
	tunnels.Store("remembered.test:"+port, func(net.Conn) { asked.Add(1) })
	config := coracle.Config{AddressMap: map[string]string{node.address: "remembered.test:" + port}, Timeout: time.Minute}
	kv := node.connect(t, config)
	// On a busy machine, the head start may pass.
	eventually(t, "a connection without the proxy", func() bool {
		before := asked.Load()
		link.cut()
		must(kv.Put(ctx, "k", nil))
		return asked.Load() == before
	})
}

func TestKnownAddressesServeWhileTheNameServerIsLate(t *testing.T) {
	t.Parallel()
	name, answers := fmt.Sprint("late-", time.Now().UnixNano(), ".test"), make(chan any)
	defer close(answers)
	coracle.Hosts.Store(name, func() ([]string, error) {
		answer := <-answers
		if err, ok := answer.(error); ok {
			return nil, err
		}
		return []string{fmt.Sprint(answer)}, nil
	})
	finds := func(wanted string) {
		t.Helper()
		eventually(t, wanted, func() bool {
			brief, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
			defer cancel()
			return strings.Contains(fmt.Sprint(coracle.Resolve(brief, name)), wanted)
		})
	}
	// answer ends a lookup, which it begins if none is under way.
	answer := func(with any) {
		for {
			go coracle.Resolve(ctx, name)
			select {
			case answers <- with:
				return
			case <-time.After(100 * time.Millisecond):
			}
		}
	}
	finds("the name server has not answered")
	answers <- "127.0.0.1"
	finds("127.0.0.1")
	answer(&net.DNSError{IsTimeout: true})
	finds("127.0.0.1")
	answer("127.0.0.2")
	finds("127.0.0.2")
	answer(&net.DNSError{IsNotFound: true})
	finds("[] ")
}

func TestATunnelMayEndAtAUnixSocket(t *testing.T) {
	node, path := startScripted(t, distant("default")), t.TempDir()+"/s"
	go node.server.Serve(must(net.Listen("unix", path)))
	for _, scheme := range []string{"unix:", "unix://"} {
		config := coracle.Config{AddressMap: map[string]string{node.address: scheme + path}}
		must(node.connect(t, config).Put(ctx, "k", nil))
	}
}
