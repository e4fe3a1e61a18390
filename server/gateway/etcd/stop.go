package etcd

import (
	"context"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/proto/etcdpb"
)

const (
	// drainTimeout bounds how long Close waits for calls in progress.
	drainTimeout = 5 * time.Second
	// finalResponsesTimeout is how long the last responses may take to reach their clients. After it, the server closes
	// streams that clients keep open.
	finalResponsesTimeout = 500 * time.Millisecond
)

// mayBlock reports whether a call can wait for other clients, without a time limit.
func mayBlock(method string) bool {
	return strings.HasPrefix(method, "/"+etcdpb.Lock_ServiceDesc.ServiceName+"/") ||
		strings.HasPrefix(method, "/"+etcdpb.Election_ServiceDesc.ServiceName+"/")
}

// Close stops the server gracefully. It tells clients to use other nodes, waits for in-flight requests, and then
// terminates watches and other streams with an error that makes clients reopen them on another node.
func (s *Server) Close() error {
	s.health.Shutdown()
	s.grpc.close()
	s.listener.Close()
	ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
	defer cancel()

	var stopping sync.WaitGroup
	stopping.Go(s.drainGRPC)
	stopping.Go(func() { _ = s.http.Shutdown(context.Background()) }) // the Close below ends it, if necessary
	s.activeCalls.Wait(ctx)
	s.endStreams()
	forceClose := time.AfterFunc(finalResponsesTimeout, func() { _ = s.http.Close() }) // nothing to do about an error here
	stopping.Wait()
	forceClose.Stop()

	s.httpRequests.Wait(ctx)
	s.clients.Detach()
	s.closeOnce.Do(func() { close(s.closing) })
	s.background.Wait()
	return nil
}

// drainGRPC tells the gRPC clients to use other nodes, waits for the calls in progress, and then closes the connections.
func (s *Server) drainGRPC() {
	server := s.grpc.takeServer()
	if server == nil {
		return
	}
	var stopping sync.WaitGroup
	stopping.Go(server.GracefulStop)

	ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
	defer cancel()
	s.activeCalls.Wait(ctx)
	forceStop := time.AfterFunc(finalResponsesTimeout, server.Stop)
	stopping.Wait() // requests that were already in transit are still served
	forceStop.Stop()
}
