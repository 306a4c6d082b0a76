package main

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"net"
	"strconv"
	"strings"
	"time"

	"github.com/bradfitz/gomemcache/memcache"
)

// The classic commands cannot wait for a lock, so their clients try again after this time.
const pollInterval = 5 * time.Millisecond

// An ownerSource returns a new owner for each acquisition.
type ownerSource struct{ client, count int }

func (source *ownerSource) next() string {
	source.count++
	return fmt.Sprintf("%d-%d", source.client, source.count)
}

// A classicLocker uses gomemcache. A cycle is three requests: add, gets and cas.
type classicLocker struct {
	cache  *memcache.Client
	key    string
	owners ownerSource
	held   *memcache.Item
}

func classicConnector(servers []string) connector {
	return func(client int, key string) (locker, error) {
		cache := memcache.New(servers[client%len(servers)])
		cache.Timeout = overrunMax
		return &classicLocker{cache: cache, key: key, owners: ownerSource{client: client}}, nil
	}
}

func (lock *classicLocker) acquire() (uint64, error) {
	item := &memcache.Item{Key: lock.key, Value: []byte(lock.owners.next()), Expiration: ttlSeconds}
	err := lock.cache.Add(item)
	for errors.Is(err, memcache.ErrNotStored) {
		time.Sleep(pollInterval)
		err = lock.cache.Add(item)
	}
	if err != nil {
		return 0, err
	}
	if lock.held, err = lock.cache.Get(lock.key); err != nil {
		return 0, err
	}
	if !bytes.Equal(lock.held.Value, item.Value) {
		return 0, fmt.Errorf("%s has two owners: %s and %s", lock.key, item.Value, lock.held.Value)
	}
	return hiddenToken, nil
}

func (lock *classicLocker) release() error {
	lock.held.Expiration = -1
	return lock.cache.CompareAndSwap(lock.held)
}

// A metaLocker sends meta commands, which gomemcache lacks. A cycle without contention is two
// requests: ms and md.
type metaLocker struct {
	connection net.Conn
	replies    *bufio.Reader
	key        string
	owners     ownerSource
	token      uint64
}

func metaConnector(servers []string) connector {
	return func(client int, key string) (locker, error) {
		connection, err := net.Dial("tcp", servers[client%len(servers)])
		if err != nil {
			return nil, err
		}
		replies, owners := bufio.NewReader(connection), ownerSource{client: client}
		return &metaLocker{connection: connection, replies: replies, key: key, owners: owners}, nil
	}
}

// ask sends a request, and returns the reply if it begins with one of the expected codes.
func (lock *metaLocker) ask(request string, expected ...string) (string, error) {
	if _, err := lock.connection.Write([]byte(request)); err != nil {
		return "", err
	}
	reply, err := lock.replies.ReadString('\n')
	if err != nil {
		return "", err
	}
	for _, code := range expected {
		if strings.HasPrefix(reply, code) {
			return strings.TrimSpace(reply), nil
		}
	}
	return "", fmt.Errorf("the reply to %q is %q", request, reply)
}

func (lock *metaLocker) acquire() (uint64, error) {
	owner := lock.owners.next()
	request := fmt.Sprintf("ms %s %d ME T%d c\r\n%s\r\n", lock.key, len(owner), ttlSeconds, owner)
	for {
		reply, err := lock.ask(request, "HD c", "NS")
		if err != nil {
			return 0, err
		}
		if strings.HasPrefix(reply, "HD c") {
			lock.token, err = strconv.ParseUint(reply[len("HD c"):], 10, 64)
			return lock.token, err
		}
		if _, err := lock.ask("mg "+lock.key+" Lwait\r\n", "EN", "HD"); err != nil {
			return 0, err
		}
	}
}

func (lock *metaLocker) release() error {
	_, err := lock.ask(fmt.Sprintf("md %s C%d\r\n", lock.key, lock.token), "HD")
	return err
}
