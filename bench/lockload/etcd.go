package main

import (
	"context"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
)

// An etcdLocker keeps one lease for all its cycles, so a cycle without contention is two requests.
type etcdLocker struct{ mutex *concurrency.Mutex }

// etcdConnector puts the leader first. The clients of a member share a gRPC connection, as etcd
// recommends.
func etcdConnector(servers []string) (connector, error) {
	members := make([]*clientv3.Client, len(servers))
	for index, server := range servers {
		member, err := clientv3.New(clientv3.Config{Endpoints: []string{server}})
		if err != nil {
			return nil, err
		}
		members[index] = member
		if isLeader(member, server) {
			members[0], members[index] = member, members[0]
		}
	}
	return func(client int, key string) (locker, error) {
		// The lease outlasts the measurements, so that its revocation disturbs none of them.
		member := members[client%len(members)]
		session, err := concurrency.NewSession(member, concurrency.WithTTL(600))
		if err != nil {
			return nil, err
		}
		return etcdLocker{concurrency.NewMutex(session, key)}, nil
	}, nil
}

// isLeader waits until the member knows a leader.
func isLeader(member *clientv3.Client, server string) bool {
	for {
		status, err := member.Status(context.Background(), server)
		if err == nil && status.Leader != 0 {
			return status.Leader == status.Header.MemberId
		}
		time.Sleep(50 * time.Millisecond)
	}
}

func (lock etcdLocker) acquire() (uint64, error) {
	if err := lock.mutex.Lock(context.Background()); err != nil {
		return 0, err
	}
	return uint64(lock.mutex.Header().Revision), nil
}

func (lock etcdLocker) release() error {
	return lock.mutex.Unlock(context.Background())
}
