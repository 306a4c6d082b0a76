package main

import (
	"fmt"
	"time"

	"github.com/bradfitz/gomemcache/memcache"
)

func main() {
	// The snippet.
	var verb, key, value string
	for {
		if _, err := fmt.Scanln(&verb, &key, &value); err != nil {
			return
		}
		result := "-"
		switch verb {
		case "get":
			if item, err := cache.Get(key); err == nil {
				result = string(item.Value)
			}
		case "set":
			cache.Set(&memcache.Item{Key: key, Value: []byte(value)})
		case "delete":
			cache.Delete(key)
		}
		fmt.Println(result)
	}
}
