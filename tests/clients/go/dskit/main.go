// Uses the cache client of Grafana's dskit as failovers.rs describes, or with flags as requests.go
// does.
package main

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/go-kit/log"
	"github.com/grafana/dskit/cache"
)

var background = context.Background()

func expect(holds bool, what string) {
	if !holds {
		fmt.Println("not as expected:", what)
		os.Exit(1)
	}
}

func eventually(holds func() bool, what string) {
	for end := time.Now().Add(time.Minute); !holds(); time.Sleep(50 * time.Millisecond) {
		expect(time.Now().Before(end), what)
	}
}

func commands(client *cache.MemcachedClient) {
	large := bytes.Repeat([]byte("\x00\r\n\xff"), 200000)
	expect(client.Set(background, "large", large, time.Hour) == nil, "set")
	found := client.GetMulti(background, []string{"none", "large"})
	expect(len(found) == 1 && bytes.Equal(found["large"], large), "a large value and a miss")
	expect(errors.Is(client.Add(background, "large", large, time.Hour), cache.ErrNotStored), "add")
	expect(client.Touch(background, "large", time.Minute) == nil, "touch")
	expect(client.Set(background, "large", []byte("10"), time.Hour) == nil, "another value")
	count, err := client.Increment(background, "large", 5)
	expect(err == nil && count == 15, "increment")
	expect(client.Delete(background, "large") == nil, "delete")
	expect(len(client.GetMulti(background, []string{"large"})) == 0, "a deleted key")
}

func main() {
	if strings.HasPrefix(os.Args[1], "-") {
		serveRequests(os.Args[1:])
		return
	}
	var config cache.MemcachedClientConfig
	config.RegisterFlagsWithPrefix("", flag.CommandLine)
	// The default of 200 ms is too short for a busy machine.
	config.Timeout, config.ConnectTimeout = 20*time.Second, 20*time.Second
	config.Addresses = []string{"127.0.0.1:" + os.Args[1]}
	client, err := cache.NewMemcachedClientWithConfig(log.NewNopLogger(), "test", config, nil)
	expect(err == nil, fmt.Sprint("a client: ", err))
	commands(client)

	records, keys := map[string][]byte{}, []string{}
	for number := range 300 {
		key := fmt.Sprint("key", number)
		records[key], keys = []byte(key), append(keys, key)
	}
	hasAll := func() bool {
		found := client.GetMulti(background, keys)
		for key, value := range found {
			expect(bytes.Equal(value, records[key]), "the value of "+key)
		}
		return len(found) == len(keys)
	}
	client.SetMultiAsync(records, time.Hour)
	eventually(hasAll, "asynchronous sets")
	// A read can see a write that its replica does not have yet.
	setAll := func() {
		for key, value := range records {
			eventually(func() bool { return client.Set(background, key, value, time.Hour) == nil }, "set")
		}
	}
	setAll()
	fmt.Println("ready")
	bufio.NewScanner(os.Stdin).Scan()
	eventually(hasAll, "all records after the failover")
	setAll()
	fmt.Println("ok")
}
