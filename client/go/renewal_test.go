// Checks which contents of its files a client adopts, without a node.

package coracle

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"math/big"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// newPEM returns a new certificate of a CA, and a client's certificate with its key.
func newPEM(t *testing.T) (authority, client string) {
	public, private, err := ed25519.GenerateKey(nil)
	encode := func(kind string, der []byte, failure error) string {
		if failure = errors.Join(err, failure); failure != nil {
			t.Fatal(failure)
		}
		return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
	}
	certificate := func(isCA bool) string {
		template := &x509.Certificate{SerialNumber: big.NewInt(1), IsCA: isCA, BasicConstraintsValid: true}
		der, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
		return encode("CERTIFICATE", der, err)
	}
	key, failure := x509.MarshalPKCS8PrivateKey(private)
	return certificate(true), certificate(false) + encode("PRIVATE KEY", key, failure)
}

func TestRenewalAdoptsOnlyUsableFiles(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	config := Config{Credentials: filepath.Join(dir, "app.pem"), TokenFile: filepath.Join(dir, "token")}
	write := func(pem, token string) {
		err := os.WriteFile(config.Credentials, []byte(pem), 0o600)
		if err = errors.Join(err, os.WriteFile(config.TokenFile, []byte(token), 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	authority, client := newPEM(t)
	_, nextClient := newPEM(t)
	first, second := authority+client, authority+nextClient
	write(first, "coracle_1_a")
	loaded, err := config.loadSecrets()
	if err != nil {
		t.Fatal(err)
	}
	c := &cluster{config: config, renewal: newRenewal(&config)}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	defer c.cancel()
	c.secrets.Store(loaded)
	c.routes.Store(&routes{})
	go c.followFiles()
	for _, step := range []struct{ name, pem, token, wantPEM, wantToken, problem string }{
		{"no change", first, "coracle_1_a\n", first, "coracle_1_a", ""},
		{"half a token", first, "coracle_2", first, "coracle_1_a", "has no complete token"},
		{"a token beside a lost key", authority, "coracle_2_b", first, "coracle_2_b", "has lost its private key"},
		{"an empty file", "", "coracle_2_b", first, "coracle_2_b", "has no CA"},
		{"a certificate beside no token", second, "", second, "coracle_2_b", "has no complete token"},
		{"a JWT", second, "a.b.c", second, "a.b.c", ""},
	} {
		old := c.secrets.Load()
		write(step.pem, step.token)
		// On a busy machine the read may outlast a call's wait, so await one first.
		done := *c.renewal.next.Load()
		notify(c.renewal.wanted)
		<-done
		now, e := c.secrets.Load(), &Error{}
		if now.pem != step.wantPEM || now.token != step.wantToken {
			t.Fatalf("%s: the client has the token %q and %q", step.name, now.token, now.pem)
		}
		if isSame := old.pem == now.pem && old.token == now.token; isSame != (old == now) {
			t.Fatalf("%s: the connections must change exactly when the credentials do", step.name)
		}
		isRenewed := c.renew(c.ctx, time.Now().Add(time.Minute), &node{secrets: now}, e)
		if isRenewed || !strings.Contains(e.Message, step.problem) || (e.Message == "") != (step.problem == "") {
			t.Fatalf("%s: a refusal renews: %v, and says %q", step.name, isRenewed, e.Message)
		}
	}
}
