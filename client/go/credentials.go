// Supplies the certificates of each connection, and the headers of each call.

package coracle

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// transport checks the credentials, and returns those of connections.
func (config *Config) transport() (credentials.TransportCredentials, error) {
	token, err := config.token()
	switch {
	case err != nil:
		return nil, err
	case config.Credentials != "" || config.TLS != nil:
		settings, err := config.loadTLS()
		return reloading{credentials.NewTLS(settings), config}, err
	case token != "":
		return nil, fmt.Errorf("a token needs TLS: set Credentials to the cluster's CA")
	}
	return insecure.NewCredentials(), nil
}

func (config *Config) token() (string, error) {
	if config.TokenFile == "" {
		return config.Token, nil
	}
	text, err := os.ReadFile(config.TokenFile)
	return strings.TrimSpace(string(text)), err
}

func (config *Config) loadTLS() (*tls.Config, error) {
	settings := cmp.Or(config.TLS, &tls.Config{}).Clone()
	settings.ServerName = cmp.Or(config.NodeName, settings.ServerName, "node.coracle.internal")
	path := config.Credentials
	if path == "" {
		return settings, nil
	}
	text, err := os.ReadFile(path)
	if info, _ := os.Stat(path); info != nil && info.IsDir() {
		for _, name := range []string{"tls.crt", "tls.key", "ca.crt"} {
			var part []byte
			part, err = os.ReadFile(filepath.Join(path, name)) // Only the last must exist.
			text = append(append(text, part...), '\n')
		}
	}
	if err != nil {
		return nil, err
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

// reloading reads the files for each handshake, so that renewed certificates take effect.
type reloading struct {
	credentials.TransportCredentials
	config *Config
}

func (r reloading) Clone() credentials.TransportCredentials { return r }

func (r reloading) ClientHandshake(
	ctx context.Context, authority string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	settings, err := r.config.loadTLS()
	if err != nil {
		return nil, nil, err
	}
	return credentials.NewTLS(settings).ClientHandshake(ctx, authority, conn)
}

// anyCluster marks the context of a call that a node of any cluster may answer.
type anyCluster struct{}

// GetRequestMetadata returns the headers of a gRPC call.
func (c *cluster) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	headers := map[string]string{}
	if id := c.routes.Load().GetClusterId(); id != "" && ctx.Value(anyCluster{}) == nil {
		headers["coracle-cluster"] = id
	}
	if parent := c.traceparent(ctx); len(parent) == 55 {
		headers["traceparent"] = parent
	}
	token, err := c.config.token()
	if token != "" {
		headers["authorization"] = "Bearer " + token
	}
	return headers, err
}

// RequireTransportSecurity keeps tokens off connections in plain text.
func (c *cluster) RequireTransportSecurity() bool {
	return c.config.Token != "" || c.config.TokenFile != ""
}

func (c *cluster) traceparent(ctx context.Context) string {
	if c.config.Traceparent == nil {
		return ""
	}
	return c.config.Traceparent(ctx)
}
