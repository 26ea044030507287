// Driver makes the calls of `coracle-jepsen` and `coracle-bench` through the package's public API.
//
// With the arguments `driver SETTINGS`, it reads calls from standard input and writes answers in any
// order, as JSON lines: see jepsen/live/src/testbed/driver/codec.rs.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"iter"
	"log"
	"os"
	"strconv"
	"sync"
	"time"

	"coracle"
)

type object = map[string]any

type request struct {
	ID, Client, Lock               uint64
	Settings                       settings
	Queue                          string
	Body                           []byte
	Stream                         *uint64
	Call, Keyspace, Consistency    string
	Key, Value, Start, End, Prefix []byte
	Resume                         []byte
	Keys                           [][]byte
	Operations                     []request
	By                             int64
	Limit                          int
	Reverse, Atomic                bool
	At                             *coracle.Version `json:"at,string"`
	IfVersion                      *coracle.Version `json:"if_version,string"`
	IfValue                        *[]byte          `json:"if_value"`
	IfAbsent                       bool             `json:"if_absent"`
	KeepTTL                        *bool            `json:"keep_ttl"`
	TTL                            *int64           `json:"ttl_ms"`
	Timeout                        *int64           `json:"timeout_ms"`
	MaxStaleness                   *int64           `json:"max_staleness_ms"`
	AnyReplica                     bool             `json:"any_replica"`
	AfterWrite                     *string          `json:"after_write"`
	StepKeys                       uint32           `json:"step_keys"`
	KeysOnly                       bool             `json:"keys_only"`
}

type settings struct {
	Seeds, Credentials string
	TokenFile          string            `json:"token_file"`
	AddressMap         map[string]string `json:"address_map"`
	Timeout            int64             `json:"timeout_ms"`
}

func (s settings) config() coracle.Config {
	return coracle.Config{
		Credentials: s.Credentials, TokenFile: s.TokenFile, AddressMap: s.AddressMap, Timeout: millis(&s.Timeout),
	}
}

// stream runs an iterator on a goroutine, which answers one request with each item.
type stream chan request

var output sync.Mutex

// clients and locks have those that calls have opened and taken, by their numbers.
var clients, locks sync.Map

func main() {
	switch args := os.Args[1:]; {
	case len(args) == 2 && args[0] == "driver":
		drive(args[1])
	case len(args) == 4 && args[0] == "consumer":
		consume(args[1], args[2], args[3])
	case len(args) == 2 && args[0] == "append":
		appendAll(args[1])
	case len(args) == 2 && args[0] == "load":
		load(args[1])
	default:
		log.Fatal("usage: driver driver SETTINGS | consumer SEEDS NAME AFTER | append SEEDS | load TURN")
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func connect(config coracle.Config, seeds string) *coracle.Client {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	return must(config.Connect(ctx, seeds))
}

func drive(text string) {
	var given settings
	must(text, json.Unmarshal([]byte(text), &given))
	first := connect(given.config(), given.Seeds)
	streams := map[uint64]stream{}
	for input := json.NewDecoder(os.Stdin); input.More(); {
		var r request
		if err := input.Decode(&r); err != nil {
			log.Fatal(err)
		}
		kv := first.Keyspace(r.Keyspace)
		if client, ok := clients.Load(r.Client); ok {
			kv = client.(*coracle.Client).Keyspace(r.Keyspace)
		}
		switch {
		case r.Stream == nil:
			go func() { answer(r)(r.call(kv)) }()
		case r.Call != "drop":
			if streams[*r.Stream] == nil {
				streams[*r.Stream] = make(stream, 1)
				go streams[*r.Stream].serve(r.items(kv))
			}
			streams[*r.Stream] <- r
		case streams[*r.Stream] != nil:
			close(streams[*r.Stream])
			delete(streams, *r.Stream)
		}
	}
}

func (s stream) serve(items iter.Seq2[any, error]) {
	next, stop := iter.Pull2(items)
	defer stop()
	for r := range s {
		item, err, ok := next()
		if !ok {
			item = "done"
		}
		answer(r)(item, err)
	}
}

func answer(r request) func(any, error) {
	return func(result any, err error) {
		line := object{"id": r.ID, "ok": result}
		if e := (*coracle.Error)(nil); errors.As(err, &e) {
			line = object{"id": r.ID, "error": object{
				"kind": string(e.Kind), "outcome": e.Outcome, "message": e.Error(), "attempts": e.Attempts,
				"reason": orNull(e.Reason), "limit": orNull(e.Metadata["limit"]),
			}}
		} else if err != nil {
			log.Fatal(err)
		}
		output.Lock()
		defer output.Unlock()
		if err := json.NewEncoder(os.Stdout).Encode(line); err != nil {
			log.Fatal(err)
		}
	}
}

func (r request) call(kv *coracle.Client) (any, error) {
	ctx := context.Background()
	if r.Timeout != nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, millis(r.Timeout))
		defer cancel()
	}
	switch r.Call {
	case "get":
		found, err := kv.Get(ctx, string(r.Key), r.reading()...)
		return object{"read": entry(found)}, err
	case "multi_get":
		found, err := kv.MultiGet(ctx, each(r.Keys, func(key []byte) string { return string(key) }), r.reading()...)
		return object{"entries": each(found, entry)}, err
	case "put":
		return written("write")(kv.Put(ctx, string(r.Key), r.Value, r.writing()...))
	case "delete":
		return written("write")(kv.Delete(ctx, string(r.Key), r.writing()...))
	case "increment":
		sum, err := kv.Increment(ctx, string(r.Key), r.By, r.writing()...)
		return object{"counter": sum}, err
	case "batch":
		return written("batch")(kv.Batch(ctx, each(r.Operations, request.op)...))
	case "scan":
		pairs := []any{}
		for found, err := range kv.Scan(ctx, r.keys(), r.reading()...) {
			if err != nil {
				return nil, err
			}
			pairs = append(pairs, pair(found))
		}
		return object{"pairs": pairs}, nil
	case "delete_range":
		var done coracle.Deleted
		var err error
		if r.Atomic {
			done, err = kv.DeleteRangeAtomically(ctx, r.keys())
		} else {
			for done, err = range kv.DeleteRangeSteps(ctx, r.keys(), r.steps()) {
			}
		}
		return object{"deleted": deleted(done)}, err
	case "is_held":
		lock, _ := locks.Load(r.Lock)
		return object{"held": lock.(*coracle.Lock).IsHeld()}, nil
	}
	return "done", r.control(ctx, kv)
}

// control serves the calls that have no result.
func (r request) control(ctx context.Context, kv *coracle.Client) error {
	switch r.Call {
	case "open":
		client, err := r.Settings.config().Connect(ctx, r.Settings.Seeds)
		if err == nil {
			clients.Store(r.Client, client)
		}
		return err
	case "close":
		if client, ok := clients.Load(r.Client); ok {
			return client.(*coracle.Client).Close()
		}
		return nil
	case "transact":
		return kv.Transact(ctx, func(tx *coracle.Tx) error {
			for _, key := range r.Keys {
				if _, err := tx.Get(string(key)); err != nil {
					return err
				}
			}
			for _, operation := range r.Operations {
				tx.Apply(operation.op())
			}
			if r.Key != nil {
				go tx.Get(string(r.Key))
				time.Sleep(500 * time.Millisecond)
			}
			return nil
		})
	case "lock":
		lock, err := kv.Lock(ctx, string(r.Key), millis(r.TTL))
		locks.Store(r.Lock, lock)
		return err
	case "release":
		lock, _ := locks.Load(r.Lock)
		return lock.(*coracle.Lock).Release(ctx)
	}
	return errors.New("unknown call " + r.Call)
}

func (r request) items(kv *coracle.Client) iter.Seq2[any, error] {
	return func(yield func(any, error) bool) {
		if r.Call == "watch" {
			kv.Watch(context.Background(), r.keys(), coracle.WatchOptions{})(func(e coracle.Event, err error) bool {
				if e.Resolved != 0 {
					return yield(object{"resolved": decimal(e.Resolved)}, err)
				}
				return yield(object{"change": []byte(e.Key)}, err)
			})
			return
		}
		if r.Call == "delete_range" {
			kv.DeleteRangeSteps(context.Background(), r.keys(), r.steps())(func(d coracle.Deleted, err error) bool {
				return yield(object{"progress": deleted(d)}, err)
			})
			return
		}
		kv.Pages(context.Background(), r.keys(), r.reading()...)(func(p coracle.Page, err error) bool {
			return yield(object{"page": object{
				"pairs": each(p.Entries, pair), "version": decimal(p.Version), "resume": bytes(p.Token),
				"is_last": p.IsLast,
			}}, err)
		})
	}
}

func (r request) keys() coracle.Range {
	return coracle.Range{Start: string(r.Start), End: string(r.End), Prefix: string(r.Prefix)}
}

func (r request) steps() coracle.Steps { return coracle.Steps{Keys: r.StepKeys, Resume: r.Resume} }

func (r request) op() coracle.Op {
	switch r.Call {
	case "put":
		return coracle.Put(string(r.Key), r.Value, r.writing()...)
	case "delete":
		return coracle.Delete(string(r.Key), r.writing()...)
	case "increment":
		return coracle.Increment(string(r.Key), r.By, r.writing()...)
	case "push":
		return coracle.Push(r.Queue, r.Body)
	}
	return coracle.Check(string(r.Key), r.writing()...)
}

func (r request) writing() (options []coracle.WriteOption) {
	if r.IfAbsent {
		options = append(options, coracle.IfAbsent())
	}
	if r.IfVersion != nil {
		options = append(options, coracle.IfVersion(*r.IfVersion))
	}
	if r.IfValue != nil {
		options = append(options, coracle.IfValue(*r.IfValue))
	}
	if r.TTL != nil {
		options = append(options, coracle.TTL(millis(r.TTL)))
	}
	if r.KeepTTL != nil && !*r.KeepTTL {
		options = append(options, coracle.ClearTTL())
	}
	return options
}

// reading leaves session reads linearizable, which meets their guarantees.
func (r request) reading() []coracle.ReadOption {
	options := []coracle.ReadOption{coracle.Limit(r.Limit), coracle.Resume(r.Resume)}
	if r.Consistency == "any" {
		options = append(options, coracle.AnyStaleness())
	}
	if r.MaxStaleness != nil {
		options = append(options, coracle.MaxStaleness(millis(r.MaxStaleness)))
	}
	if r.AnyReplica {
		options = append(options, coracle.AnyReplica())
	}
	if r.At != nil {
		options = append(options, coracle.At(*r.At))
	}
	if r.AfterWrite != nil {
		options = append(options, coracle.AfterWrite(*r.AfterWrite))
	}
	if r.Reverse {
		options = append(options, coracle.Reverse())
	}
	if r.KeysOnly {
		options = append(options, coracle.KeysOnly())
	}
	return options
}

func written(name string) func(coracle.Result, error) (any, error) {
	return func(result coracle.Result, err error) (any, error) {
		fields := object{
			"applied": err == nil, "version": decimal(result.Version), "mark": orNull(result.Mark),
			"current": entry(result.Current),
			"results": each(result.Ops, func(op coracle.OpResult) any {
				return object{"condition_failed": op.ConditionFailed, "current": entry(op.Current), "counter": op.Counter}
			}),
		}
		if errors.Is(err, coracle.ConditionFailed) {
			err = nil
		}
		return object{name: fields}, err
	}
}

func entry(e *coracle.Entry) any {
	if e == nil {
		return nil
	}
	fields := object{"value": bytes(e.Value), "version": decimal(e.Version)}
	if !e.ExpiresAt.IsZero() {
		fields["expires_at_ms"] = e.ExpiresAt.UnixMilli()
	}
	return fields
}

func pair(e *coracle.Entry) any { return []any{[]byte(e.Key), entry(e)} }

func deleted(d coracle.Deleted) any {
	return object{"deleted": d.Keys, "version": decimal(d.Version), "resume": bytes(d.Token), "done": d.IsDone}
}

func millis(count *int64) time.Duration { return time.Duration(*count) * time.Millisecond }

func decimal(version coracle.Version) string { return strconv.FormatUint(uint64(version), 10) }

// bytes keeps an empty value from becoming null.
func bytes(value []byte) []byte { return append([]byte{}, value...) }

func orNull(text string) any {
	if text == "" {
		return nil
	}
	return text
}

func each[From, To any](items []From, convert func(From) To) []To {
	converted := []To{}
	for _, item := range items {
		converted = append(converted, convert(item))
	}
	return converted
}
