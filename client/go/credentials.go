// Reads a client's certificates and token, and supplies the headers of each call.

package coracle

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"encoding/pem"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// secrets are the credentials of a connection. They do not change once they are in use.
type secrets struct {
	pem   string      // The content of Config.Credentials.
	tls   *tls.Config // Nil for plain text.
	token string
}

// loadSecrets reads and checks the credentials of a new client.
func (config *Config) loadSecrets() (s *secrets, err error) {
	s = &secrets{token: strings.TrimSpace(config.Token)}
	if config.TokenFile != "" {
		if s.token, err = readToken(config.TokenFile); err != nil {
			return nil, err
		}
	}
	if config.Credentials != "" {
		if s.pem, err = readPEM(config.Credentials); err != nil {
			return nil, err
		}
	}
	if config.Credentials != "" || config.TLS != nil {
		s.tls, err = config.parsePEM(s.pem)
	} else if s.token != "" || config.TokenFile != "" {
		err = fmt.Errorf("a token needs TLS: set Credentials to the cluster's CA")
	}
	return s, err
}

func readToken(path string) (string, error) {
	text, err := os.ReadFile(path)
	return strings.TrimSpace(strings.TrimPrefix(string(text), "\ufeff")), err
}

// readPEM reads a file, or joins those of a folder.
func readPEM(path string) (string, error) {
	if info, err := os.Stat(path); err != nil || !info.IsDir() {
		text, err := os.ReadFile(path)
		return string(text), err
	}
	var text, part []byte
	var err error
	for _, name := range []string{"tls.crt", "tls.key", "ca.crt"} {
		part, err = os.ReadFile(filepath.Join(path, name)) // Only the last must exist.
		text = append(append(text, part...), '\n')
	}
	return string(text), err
}

// parsePEM returns the TLS settings for this content of Config.Credentials.
func (config *Config) parsePEM(content string) (*tls.Config, error) {
	settings := cmp.Or(config.TLS, &tls.Config{}).Clone()
	settings.ServerName = cmp.Or(config.NodeName, settings.ServerName, "node.coracle.internal")
	path, text := config.Credentials, []byte(content)
	if path == "" {
		return settings, nil
	}
	var leaf, authorities []byte
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if cert, err := x509.ParseCertificate(block.Bytes); err == nil && cert.IsCA {
			authorities = append(authorities, pem.EncodeToMemory(block)...)
		} else if err == nil {
			leaf = append(leaf, pem.EncodeToMemory(block)...)
		}
	}
	if settings.RootCAs = x509.NewCertPool(); !settings.RootCAs.AppendCertsFromPEM(authorities) {
		return nil, fmt.Errorf("%s has no CA: create it with `coracle cert client`", path)
	}
	if leaf != nil || bytes.Contains(text, []byte("PRIVATE KEY")) {
		pair, err := tls.X509KeyPair(append(leaf, authorities...), text)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
		settings.Certificates = []tls.Certificate{pair}
	}
	return settings, nil
}

func (s *secrets) transport() credentials.TransportCredentials {
	if s.tls == nil {
		return insecure.NewCredentials()
	}
	return credentials.NewTLS(s.tls)
}

// randomBits returns bits for an id. They come from the system, because processes that resume from
// one memory snapshot share the state of every generator.
func randomBits() uint64 {
	var bits [8]byte
	_, _ = rand.Read(bits[:]) // It fails only on systems that cannot run TLS either.
	return binary.LittleEndian.Uint64(bits[:])
}

// randomID returns 32 hexadecimal digits that no other client can guess.
func randomID() string { return fmt.Sprintf("%016x%016x", randomBits(), randomBits()) }

// anyCluster marks the context of a call that a node of any cluster may answer.
type anyCluster struct{}

// callHeaders supplies the headers of the calls on one connection.
type callHeaders struct {
	cluster *cluster
	secrets *secrets
	dialer  *dialer
}

// GetRequestMetadata returns the headers of a gRPC call. gRPC asks only once it is connected.
func (h callHeaders) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	h.dialer.prove()
	c, headers := h.cluster, map[string]string{"coracle-rings": "1"}
	if id := c.routes.Load().GetClusterId(); id != "" && ctx.Value(anyCluster{}) == nil {
		headers["coracle-cluster"] = id
	}
	if parent := c.traceparent(ctx); len(parent) == 55 {
		headers["traceparent"] = parent
	}
	if h.secrets.tls != nil {
		headers["coracle-id-secret"] = c.idSecret
	}
	if h.secrets.token != "" {
		headers["authorization"] = "Bearer " + h.secrets.token
	}
	return headers, nil
}

// RequireTransportSecurity keeps secrets off connections in plain text.
func (h callHeaders) RequireTransportSecurity() bool { return h.secrets.tls != nil }

func (c *cluster) traceparent(ctx context.Context) string {
	if c.config.Traceparent == nil {
		return ""
	}
	return c.config.Traceparent(ctx)
}
