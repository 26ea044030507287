// Keeps a client's credentials current: reads their files again, periodically and after a failure,
// and replaces the connections after each usable change.
//
// One goroutine does all reading, so refused calls share one read, and a file system that hangs
// blocks no call for long.

package coracle

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"sync/atomic"
	"time"
)

const (
	// readInterval is the time between reads that no failure has asked for.
	readInterval = 10 * time.Second
	// readPause is the least time between reads, so that a client that is always refused does not spin.
	readPause = 50 * time.Millisecond
	// settleTime is how long a changed file must stay the same. Its writer may not have finished.
	settleTime = 10 * time.Millisecond
	// readWaitMax is the longest wait of a call for a read. It then goes on as if nothing had changed.
	readWaitMax = 500 * time.Millisecond
	// redialPause is the least age at which a refused connection with Config.TLS is replaced.
	redialPause = time.Second
)

// wholeToken matches a token from `coracle access token new`, or a signed JWT. A gateway may take
// tokens of other forms.
var wholeToken = regexp.MustCompile(`^(coracle_[!-~]+_[!-~]+|[\w=-]+\.[\w=-]+\.[\w=-]+)$`)

// renewal is the state that calls share with the goroutine that reads the files.
type renewal struct {
	pemPath, tokenPath string // Empty unless the file can change.

	wanted  chan struct{}                 // Asks for a read.
	next    atomic.Pointer[chan struct{}] // Closed after the read that begins next.
	problem atomic.Pointer[error]         // Why the last read could not be used.
}

// renewable returns the path, unless it is a pipe or the like, which can be read only once.
func renewable(path string) string {
	if info, err := os.Stat(path); err == nil && (info.IsDir() || info.Mode().IsRegular()) {
		return path
	}
	return ""
}

func newRenewal(config *Config) *renewal {
	r := &renewal{pemPath: renewable(config.Credentials), tokenPath: renewable(config.TokenFile)}
	next := make(chan struct{})
	r.wanted = make(chan struct{}, 1)
	r.next.Store(&next)
	return r
}

func (r *renewal) hasFiles() bool { return r.pemPath != "" || r.tokenPath != "" }

// followFiles reads the files until the client is closed.
func (c *cluster) followFiles() {
	for r := c.renewal; r.hasFiles() && sleep(c.ctx, readPause); {
		select {
		case <-r.wanted:
		case <-time.After(readInterval):
		case <-c.ctx.Done():
			return
		}
		next := make(chan struct{})
		done := *r.next.Swap(&next)
		old := c.secrets.Load()
		// A bad certificate does not hold back a new token, nor the reverse.
		fresh := *old
		problem := cmp.Or(c.rereadPEM(&fresh), c.rereadToken(&fresh))
		if r.problem.Store(&problem); fresh != *old {
			c.adopt(&fresh)
		}
		close(done)
	}
}

// settled returns a file's content once two reads agree, or old if there is no path.
func settled(path, old string, read func(string) (string, error)) (string, error) {
	if path == "" {
		return old, nil
	}
	first, err := read(path)
	if err != nil || first == old {
		return old, err
	}
	time.Sleep(settleTime)
	if second, err := read(path); err != nil || second != first {
		return old, cmp.Or(err, fmt.Errorf("%s is being written", path))
	}
	return first, nil
}

// rereadPEM updates the certificates of s, unless their file is unusable.
func (c *cluster) rereadPEM(s *secrets) error {
	content, err := settled(c.renewal.pemPath, s.pem, readPEM)
	if content == s.pem {
		return err
	}
	settings, err := c.config.parsePEM(content)
	if err != nil {
		return err
	}
	// A file that ends before its certificate and key looks like a list of CAs.
	if len(settings.Certificates) < len(s.tls.Certificates) {
		return errors.New(c.renewal.pemPath + " has lost its private key: restore it")
	}
	s.pem, s.tls = content, settings
	return nil
}

// rereadToken updates the token of s, unless its file is unusable.
func (c *cluster) rereadToken(s *secrets) error {
	token, err := settled(c.renewal.tokenPath, s.token, readToken)
	if token != s.token && wholeToken.MatchString(s.token) && !wholeToken.MatchString(token) {
		return errors.New(c.renewal.tokenPath + " has no complete token: write it again")
	}
	s.token = token
	return err
}

// adopt makes later attempts use new connections with these credentials.
func (c *cluster) adopt(fresh *secrets) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.secrets.Store(fresh)
	for address, n := range c.nodes {
		n.retire(c.attemptTimeoutMax())
		delete(c.nodes, address)
	}
}

// renew follows the refusal e of a connection. It returns whether the client has other credentials
// now, if necessary after a read that ends by the deadline.
func (c *cluster) renew(ctx context.Context, deadline time.Time, refused *node, e *Error) bool {
	if r := c.renewal; r.hasFiles() && c.secrets.Load() == refused.secrets {
		done := *r.next.Load()
		notify(r.wanted)
		select {
		case <-done:
		case <-time.After(min(readWaitMax, time.Until(deadline))):
		case <-ctx.Done():
		}
		if problem := r.problem.Load(); problem != nil && *problem != nil {
			e.Message += fmt.Sprintf("; the client keeps its earlier credentials: %v", *problem)
		}
	}
	// The program's own callback may have another certificate for a new handshake.
	if c.config.TLS != nil && time.Since(refused.began) > redialPause {
		c.replace(refused)
	}
	return c.secrets.Load() != refused.secrets
}
