// Package coracletest starts a real Coracle node for a test.
package coracletest

import (
	"cmp"
	"context"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"coracle"
)

// startTimeout is many times what a node needs on a busy machine.
const startTimeout = time.Minute

// attributes end a node with the test's process, on systems that can.
var attributes *syscall.SysProcAttr

// Node is a process of the program $CORACLE_PROGRAM, or else of `coracle` on the PATH. It listens on
// 127.0.0.1, keeps its data in a temporary folder, and is killed when the test ends.
type Node struct {
	Address     string // For clients.
	PeerAddress string // For --join.
	HTTPAddress string // For /metrics.
	Dir         string // Holds the data, and the log node.log.

	t       testing.TB
	process *exec.Cmd
	running context.Context // Ends with the process.
}

// Start starts a cluster of one node, and returns its client.
func Start(t testing.TB) *coracle.Client {
	t.Helper()
	node := StartNode(t)
	node.Run("init", "--nodes", "1", "--shards", "2")
	return node.Connect(coracle.Config{})
}

// StartNode starts a node with further flags of `coracle server`, and does not initialize it.
func StartNode(t testing.TB, flags ...string) *Node {
	t.Helper()
	addresses := freeAddresses(t)
	n := &Node{Address: addresses[0], PeerAddress: addresses[1], HTTPAddress: addresses[2], Dir: t.TempDir(), t: t}
	if !slices.Contains(flags, "--join") {
		flags = append([]string{"--join", n.PeerAddress}, flags...)
	}
	n.process = n.command(append([]string{"server", "--data-dir", "data", "--listen", n.Address,
		"--peer-listen", n.PeerAddress, "--http-listen", n.HTTPAddress}, flags...))
	log, err := os.Create(filepath.Join(n.Dir, "node.log"))
	if err == nil {
		defer log.Close()
		n.process.Stdout, n.process.Stderr = log, log
		err = n.process.Start()
	}
	if err != nil {
		t.Fatalf("start a node: %v; install coracle, or set CORACLE_PROGRAM", err)
	}
	var exited context.CancelFunc
	n.running, exited = context.WithCancel(context.Background())
	go func() {
		defer exited()
		_ = n.process.Wait()
	}()
	t.Cleanup(n.Kill)
	for began := time.Now(); ; time.Sleep(20 * time.Millisecond) {
		if conn, err := net.Dial("tcp", n.Address); err == nil {
			conn.Close()
			return n
		} else if n.running.Err() != nil || time.Since(began) > startTimeout {
			text, _ := os.ReadFile(log.Name())
			t.Fatalf("the node does not listen: %v\n%s", err, text)
		}
	}
}

func freeAddresses(t testing.TB) (addresses [3]string) {
	for i := range addresses {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer listener.Close()
		addresses[i] = listener.Addr().String()
	}
	return addresses
}

// command keeps the settings and contexts of the user's own clusters out.
func (n *Node) command(arguments []string) *exec.Cmd {
	command := exec.Command(cmp.Or(os.Getenv("CORACLE_PROGRAM"), "coracle"), arguments...)
	command.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "CORACLE_") })
	command.Dir, command.Env = n.Dir, append(command.Env, "XDG_CONFIG_HOME="+n.Dir)
	command.SysProcAttr = attributes
	return command
}

// Run runs a command of `coracle` against the node, and returns its output. A failure ends the test.
func (n *Node) Run(arguments ...string) string {
	n.t.Helper()
	command, problem := n.command(append([]string{"--endpoints", n.Address}, arguments...)), &strings.Builder{}
	command.Stderr = problem
	output, err := command.Output()
	if err != nil {
		n.t.Fatalf("coracle %s: %v\n%s", strings.Join(arguments, " "), err, problem)
	}
	return string(output)
}

// Connect returns a client that is closed when the test ends.
func (n *Node) Connect(config coracle.Config) *coracle.Client {
	n.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	client, err := config.Connect(ctx, n.Address)
	if err != nil {
		n.t.Fatal(err)
	}
	n.t.Cleanup(func() { client.Close() })
	return client
}

// Kill ends the process at once, as a crash would.
func (n *Node) Kill() {
	_ = n.process.Process.Kill()
	<-n.running.Done()
}
