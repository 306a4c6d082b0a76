package main

import (
	"flag"
	"fmt"
	"time"

	"github.com/go-kit/log"
	"github.com/grafana/dskit/cache"
)

// Serves requests as connecting/application.rs describes. The flags are those of dskit.
func serveRequests(flags []string) {
	var config cache.MemcachedClientConfig
	config.RegisterFlagsWithPrefix("", flag.CommandLine)
	expect(flag.CommandLine.Parse(flags) == nil, "flags")
	client, err := cache.NewMemcachedClientWithConfig(log.NewNopLogger(), "test", config, nil)
	expect(err == nil, fmt.Sprint("a client: ", err))
	var verb, key, value string
	for {
		if _, err := fmt.Scanln(&verb, &key, &value); err != nil {
			return
		}
		result := "-"
		switch verb {
		case "get":
			if found, isHit := client.GetMulti(background, []string{key})[key]; isHit {
				result = string(found)
			}
		case "set":
			client.Set(background, key, []byte(value), time.Hour)
		case "delete":
			client.Delete(background, key)
		}
		fmt.Println(result)
	}
}
