// Command lockload acquires and releases locks as fast as a cluster allows, and prints the rate and
// the duration of the cycles as JSON. It is the client of `ringbench cluster --rows lock-speed`, so
// that Ringcache and etcd are measured by one program, each through its usual library.
//
// On Debian it needs golang-etcd-server-dev and golang-github-bradfitz-gomemcache-dev:
//
//	GO111MODULE=off GOPATH=/usr/share/gocode go build -o target/release/ ./bench/lockload
package main

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"sort"
	"strings"
	"sync/atomic"
	"time"
)

// A locker is one client's handle to one lock.
type locker interface {
	// acquire waits for the lock, and returns its fencing token.
	acquire() (uint64, error)
	release() error
}

// A connector creates the locker of the client with this index.
type connector func(client int, key string) (locker, error)

// A guard is the resource that a lock protects. It refuses a token that does not grow.
type guard struct {
	token atomic.Uint64
}

type report struct {
	Rate      float64 `json:"cycles_per_second"`
	MedianMs  float64 `json:"p50_ms"`
	P99Ms     float64 `json:"p99_ms"`
	LongestMs float64 `json:"max_ms"`
}

const (
	ttlSeconds = 10
	warmUp     = 300 * time.Millisecond
	// A run that takes this much longer than planned has failed.
	overrunMax = 30 * time.Second
	// Debian's gomemcache fetches the token and sends it back, but does not show it.
	hiddenToken = 0
)

func main() {
	protocol := flag.String("protocol", "", "classic, meta or etcd")
	servers := flag.String("servers", "", "HOST:PORT,...; for Ringcache, the primary first")
	clients := flag.Int("clients", 1, "number of clients; they use the servers in turn")
	locks := flag.Int("locks", 1, "number of locks; the clients use them in turn")
	duration := flag.Duration("duration", time.Second, "length of the measurement")
	flag.Parse()
	if *servers == "" || *clients < 1 || *locks < 1 || *duration <= 0 {
		fail(errors.New("-servers is required, and -clients, -locks and -duration must be positive"))
	}
	time.AfterFunc(*duration+overrunMax, func() { fail(errors.New("the servers do not answer")) })
	connect, err := connectorFor(*protocol, strings.Split(*servers, ","))
	if err != nil {
		fail(err)
	}
	lockers := make([]locker, *clients)
	for client := range lockers {
		key := fmt.Sprintf("lock:%d-%d", os.Getpid(), client%*locks)
		if lockers[client], err = connect(client, key); err != nil {
			fail(err)
		}
	}
	result, err := measure(lockers, make([]guard, *locks), *duration)
	if err == nil {
		err = json.NewEncoder(os.Stdout).Encode(result)
	}
	if err != nil {
		fail(err)
	}
}

func fail(err error) {
	fmt.Fprintln(os.Stderr, "lockload:", err)
	os.Exit(1)
}

func connectorFor(protocol string, servers []string) (connector, error) {
	switch protocol {
	case "classic":
		return classicConnector(servers), nil
	case "meta":
		return metaConnector(servers), nil
	case "etcd":
		return etcdConnector(servers)
	}
	return nil, fmt.Errorf("-protocol must be classic, meta or etcd, not %q", protocol)
}

// measure counts every cycle that ends after the warm-up, so also that of a client which waits for
// the lock during the whole run.
func measure(lockers []locker, guards []guard, duration time.Duration) (report, error) {
	type outcome struct {
		cycles []time.Duration
		err    error
	}
	start := time.Now().Add(warmUp)
	outcomes := make(chan outcome, len(lockers))
	for client, lock := range lockers {
		go func(lock locker, resource *guard) {
			cycles, err := repeat(lock, resource, start, start.Add(duration))
			outcomes <- outcome{cycles, err}
		}(lock, &guards[client%len(guards)])
	}
	var all []time.Duration
	for range lockers {
		next := <-outcomes
		if next.err != nil {
			return report{}, next.err
		}
		all = append(all, next.cycles...)
	}
	seconds := time.Since(start).Seconds()
	if len(all) == 0 {
		return report{}, errors.New("no cycle was completed")
	}
	sort.Slice(all, func(a, b int) bool { return all[a] < all[b] })
	millis := func(percent int) float64 { return all[(len(all)-1)*percent/100].Seconds() * 1000 }
	return report{float64(len(all)) / seconds, millis(50), millis(99), millis(100)}, nil
}

func repeat(lock locker, resource *guard, start, end time.Time) ([]time.Duration, error) {
	var cycles []time.Duration
	for began := time.Now(); began.Before(end); {
		token, err := lock.acquire()
		if err == nil {
			err = resource.use(token)
		}
		if err == nil {
			err = lock.release()
		}
		if err != nil {
			return nil, err
		}
		ended := time.Now()
		if ended.After(start) {
			cycles = append(cycles, ended.Sub(began))
		}
		began = ended
	}
	return cycles, nil
}

func (resource *guard) use(token uint64) error {
	if previous := resource.token.Swap(token); token != hiddenToken && previous >= token {
		return fmt.Errorf("token %d follows token %d", token, previous)
	}
	return nil
}
