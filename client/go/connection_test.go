// Checks connections and credentials against real nodes behind a faulty relay.

package coracle_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"iter"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"coracle"
	"coracle/coracletest"
)

// relay forwards connections to a node, and can spoil those that are open.
type relay struct {
	address, target string
	isShut          atomic.Bool // New connections are closed at once.

	mu   sync.Mutex
	legs []*leg
}

// leg is one connection through a relay.
type leg struct {
	client, node net.Conn
	isDeaf       atomic.Bool // The node's bytes are dropped.
}

func startRelay(t *testing.T, target string) *relay {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	r := &relay{address: listener.Addr().String(), target: target}
	t.Cleanup(func() {
		listener.Close()
		r.cut()
	})
	go func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			node, err := net.Dial("tcp", target)
			if err != nil {
				client.Close()
				continue
			} else if r.isShut.Load() {
				client.Close()
			}
			l := &leg{client: client, node: node}
			r.mu.Lock()
			r.legs = append(r.legs, l)
			r.mu.Unlock()
			go l.forward(node, client)
			go l.forward(l, node)
		}
	}()
	return r
}

func (l *leg) forward(to io.Writer, from io.Reader) {
	_, _ = io.Copy(to, from)
	l.client.Close()
	l.node.Close()
}

func (l *leg) Write(data []byte) (int, error) {
	if l.isDeaf.Load() {
		return len(data), nil
	}
	return l.client.Write(data)
}

// config returns settings whose connections all pass the relay.
func (r *relay) config(config coracle.Config) coracle.Config {
	config.AddressMap = map[string]string{r.target: r.address}
	return config
}

func (r *relay) each(act func(*leg)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, l := range r.legs {
		act(l)
	}
}

func (r *relay) loseAnswers() { r.each(func(l *leg) { l.isDeaf.Store(true) }) }

func (r *relay) cut() { r.each(func(l *leg) { l.client.Close() }) }

// mend breaks the open connections, and lets new ones through.
func (r *relay) mend() {
	r.isShut.Store(false)
	r.cut()
}

func testManyWatches(t *testing.T, _ *coracle.Client, node *coracletest.Node) {
	kv := node.Connect(patient).Keyspace("streams")
	watching, cancel := context.WithCancel(ctx)
	defer cancel()
	const watches = 1100
	var open atomic.Int64
	for batch := 100; batch <= watches; batch += 100 {
		for range 100 {
			go func() {
				for _, err := range kv.Watch(watching, coracle.Key("a/k"), coracle.WatchOptions{}) {
					if err == nil {
						open.Add(1)
						<-watching.Done()
					}
					return
				}
			}()
		}
		eventually(t, fmt.Sprint(batch, " watches"), func() bool { return open.Load() == int64(batch) })
	}
	must(kv.Snapshot(ctx))
	_, _, err := kv.List(ctx, coracle.All(), 1, "")
	check(err)
}

func testFaultyConnections(t *testing.T, direct *coracle.Client, node *coracletest.Node) {
	link := startRelay(t, node.Address)
	kv := node.Connect(link.config(patient)).Keyspace("relay")
	must(kv.Increment(ctx, "a/n", 1))

	// The client opens a new connection while the silent one is still open, and so before gRPC would.
	newest := func() (last *leg) {
		link.each(func(l *leg) { last = l })
		return last
	}
	silent, sum := newest(), make(chan string, 1)
	link.loseAnswers()
	go func() { sum <- fmt.Sprint(kv.Increment(ctx, "a/n", 1)) }()
	eventually(t, "a new connection", func() bool { return newest() != silent })
	check(silent.client.SetDeadline(time.Time{}))
	equal(t, <-sum, "2 <nil>")

	// A scan has the transaction's time, not only that of a call.
	hasty := node.Connect(link.config(coracle.Config{Timeout: time.Nanosecond})).Keyspace("relay")
	limited, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	check(hasty.Transact(limited, func(tx *coracle.Tx) error { return errorOf(tx.Scan(coracle.Prefix("a/"))) }))
	equal(t, string(must(direct.Get(ctx, "a/n")).Value), 2)
}

// secured is a node that enforces grants, and the folder with its certificates.
type secured struct {
	*coracletest.Node
	dir string
}

func (s secured) file(name string) string { return filepath.Join(s.dir, name) }

func (s secured) admin(arguments ...string) string {
	return s.Run(append(arguments, "--credentials", s.file("node.pem"))...)
}

// write replaces a file at once.
func (s secured) write(name, content string) {
	check(os.WriteFile(s.file("next"), []byte(content), 0o600))
	check(os.Rename(s.file("next"), s.file(name)))
}

// newToken writes a token that may read and write into the file "token", and returns its id.
func (s secured) newToken(name string) string {
	token := s.admin("access", "token", "new", name)
	s.admin("access", "grant", "read,write", "default", "--to", "token:"+name)
	s.write("token", token)
	return strings.Split(token, "_")[1]
}

func (s secured) byToken() coracle.Config {
	return coracle.Config{Credentials: s.file("trust.pem"), TokenFile: s.file("token"), Timeout: time.Minute}
}

func TestCredentials(t *testing.T) {
	s := secured{dir: t.TempDir()}
	plain := coracletest.StartNode(t)
	plain.Run("cert", "new", "--dir", s.dir)
	plain.Kill()
	s.Node = coracletest.StartNode(t, "--credentials", s.file("node.pem"))
	s.admin("init", "--nodes", "1", "--shards", "1")
	s.admin("access", "mode", "enforced")
	for name, test := range map[string]func(*testing.T, secured){
		"refusals": testRefusals, "token": testARenewedToken, "certificate": testARenewedCertificate,
		"principal": testARetryAsAnotherPrincipal,
	} {
		t.Run(name, func(t *testing.T) { test(t, s) })
	}
}

func testRefusals(t *testing.T, s secured) {
	s.write("token", s.admin("access", "token", "new", "reader"))
	s.admin("access", "grant", "read", "default", "--to", "token:reader")
	kv := s.Connect(s.byToken())
	must(kv.Get(ctx, "k"))
	fails(t, errorOf(kv.Put(ctx, "k", nil)), coracle.NotAllowed)
	wrong := coracle.Config{Credentials: s.file("trust.pem"), Token: "wrong", Timeout: time.Minute}
	fails(t, errorOf(wrong.Connect(ctx, s.Address)), coracle.Unauthenticated)
	fails(t, errorOf(coracle.Config{Token: "secret"}.Connect(ctx, s.Address)), coracle.InvalidArgument)
}

func testARenewedToken(t *testing.T, s secured) {
	old := s.newToken("shop")
	s.admin("access", "grant", "scan", "default", "--to", "token:shop")
	link := startRelay(t, s.Address)
	kv := s.Connect(link.config(s.byToken()))
	next, stop := iter.Pull2(kv.Watch(ctx, coracle.Key("renewed"), coracle.WatchOptions{}))
	defer stop()
	next()
	must(kv.Put(ctx, "k", nil))
	current := s.newToken("shop")
	s.admin("access", "token", "rm", old)
	must(kv.Put(ctx, "renewed", nil))
	for event, err, _ := next(); event.Key == ""; event, err, _ = next() {
		check(err)
	}

	// Half a file leaves the token in use, and the refusal that follows names the file.
	s.write("token", "coracle_")
	link.cut()
	must(kv.Put(ctx, "k", nil))
	s.admin("access", "token", "rm", current)
	eventually(t, "a refusal that names the file", func() bool {
		_, err := kv.Put(ctx, "k", nil)
		return errors.Is(err, coracle.Unauthenticated) && strings.Contains(err.Error(), "token has no complete token")
	})
}

func testARenewedCertificate(t *testing.T, s secured) {
	s.Run("cert", "client", "app", "--dir", s.dir)
	s.admin("access", "grant", "read,write", "default", "--to", "cert:app")
	byFile := s.Connect(coracle.Config{Credentials: s.file("app.pem"), Timeout: time.Minute})
	own := &tls.Config{RootCAs: x509.NewCertPool()}
	own.RootCAs.AppendCertsFromPEM(must(os.ReadFile(s.file("trust.pem"))))
	own.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		pair, err := tls.LoadX509KeyPair(s.file("app.pem"), s.file("app.pem"))
		return &pair, err
	}
	byCallback := s.Connect(coracle.Config{TLS: own, Timeout: time.Minute})
	must(byFile.Put(ctx, "k", nil))
	must(byCallback.Put(ctx, "k", nil))
	s.Run("cert", "client", "app", "--dir", s.dir)
	s.admin("cert", "revoke", s.file("app.previous.pem"))
	must(byFile.Put(ctx, "k", nil))
	eventually(t, "a new handshake", func() bool { return errorOf(byCallback.Put(ctx, "k", nil)) == nil })
}

func testARetryAsAnotherPrincipal(t *testing.T, s secured) {
	old := s.newToken("spring")
	link, observer := startRelay(t, s.Address), s.Connect(coracle.Config{Credentials: s.file("node.pem"), Timeout: time.Minute})
	kv := s.Connect(link.config(s.byToken()))
	must(kv.Put(ctx, "visits", []byte("0")))
	link.isShut.Store(true)
	link.loseAnswers()
	sum := make(chan string, 1)
	go func() { sum <- fmt.Sprint(kv.Increment(ctx, "visits", 1)) }()
	// A node that stalls drops the attempts before the relay shuts the client out. Then none is lost.
	began := time.Now()
	eventually(t, "the first attempt", func() bool {
		return string(must(observer.Get(ctx, "visits")).Value) == "1" || time.Since(began) > 10*time.Second
	})
	s.newToken("summer")
	s.admin("access", "token", "rm", old)
	link.mend()
	equal(t, <-sum, "1 <nil>")
}
