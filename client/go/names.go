// Remembers the addresses of names, so that a slow or silent name server delays no connection.
//
// Each use of a name asks the name server, or joins the lookup that is under way. A lookup outlasts
// its callers. An answer replaces the known addresses, even if it says that the name is unknown:
// another process may have them by now.

package coracle

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"
)

const (
	// freshWait is the age of a lookup from which the known addresses serve.
	freshWait = 50 * time.Millisecond
	// lookupMax ends a lookup. Resolvers give up sooner.
	lookupMax = 2 * time.Minute
	// namesMax is four times the nodes of the largest cluster. One more name clears them.
	namesMax = 4096
)

// lookupHost resolves a name. Tests replace it.
var lookupHost = net.DefaultResolver.LookupHost

// lookups has the latest lookup of each name, for all clients of the process.
var lookups = struct {
	sync.Mutex
	byName map[string]*lookup
}{byName: map[string]*lookup{}}

// lookup is one question to the name server.
type lookup struct {
	began time.Time
	known []string // The last answer before it.
	done  chan struct{}
	hosts []string // Once done, the answer, or else the known addresses.
	err   error    // Once done, why there are no hosts.
}

// resolve returns the addresses of a name. It waits for the name server only if none is known.
func resolve(ctx context.Context, name string) ([]string, error) {
	l := lookUp(name)
	var late <-chan time.Time
	if len(l.known) > 0 {
		late = time.After(freshWait - time.Since(l.began))
	}
	select {
	case <-l.done:
		return l.hosts, l.err
	case <-late:
		return l.known, nil
	case <-ctx.Done():
		return nil, fmt.Errorf("the name server has not answered for %s yet: %w", name, ctx.Err())
	}
}

// lookUp begins a lookup, unless one is under way.
func lookUp(name string) *lookup {
	lookups.Lock()
	defer lookups.Unlock()
	l := &lookup{began: time.Now(), done: make(chan struct{})}
	if last := lookups.byName[name]; last != nil {
		select {
		case <-last.done:
			l.known = last.hosts
		default:
			return last
		}
	}
	if len(lookups.byName) >= namesMax {
		clear(lookups.byName)
	}
	lookups.byName[name] = l
	go func() {
		defer close(l.done)
		ctx, cancel := context.WithTimeout(context.Background(), lookupMax)
		defer cancel()
		l.hosts, l.err = lookupHost(ctx, name)
		var dns *net.DNSError
		if l.err != nil && len(l.known) > 0 && !(errors.As(l.err, &dns) && dns.IsNotFound) {
			l.hosts, l.err = l.known, nil
		}
	}()
	return l
}
