// Package dns answers DNS queries for the services and nodes in Consul's catalog.
//
// This package is not a stable API; see docs/internals/formats.md.
package dns

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"net/netip"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/server/gateway"
)

const (
	// maxConcurrentQueries bounds the queries in flight. Further UDP queries are dropped, and clients retry them.
	maxConcurrentQueries = 256
	// maxConnections bounds the TCP connections. One without a query for idleTimeout is closed.
	maxConnections = 256
	idleTimeout    = 10 * time.Second
	// responseTimeout bounds the work for a response. Clients retry a query after some seconds.
	responseTimeout = 2 * time.Second
	// maxMessageBytes is the largest response over TCP, and maxTCPQueryBytes the largest query.
	maxMessageBytes  = 65535
	maxTCPQueryBytes = 4 << 10
)

// Instance is an instance of a service.
type Instance struct {
	Host     string // an address or a name
	NodeAddr string // the address or the name of the catalog node
	Port     uint16
	Weight   uint16
}

// Catalog provides the services and catalog nodes of a datacenter. Its methods return ErrRefused for data that requires
// authentication.
type Catalog interface {
	// Service returns the instances of a service that are not critical, always in the same order. If tag is not empty,
	// it returns only those with this tag.
	Service(ctx context.Context, name, tag string) ([]Instance, error)
	// NodeAddr returns the address or host name of a catalog node, or "" if there is no such node.
	NodeAddr(ctx context.Context, name string) (string, error)
	// LookupAddr returns the name of the catalog node at an address, such as n1.node, or else of a service there, such as
	// web.service. It returns "" if there is neither.
	LookupAddr(ctx context.Context, addr netip.Addr) (string, error)
}

// ErrRefused is the error of a Catalog for queries that require credentials, which DNS cannot carry.
var ErrRefused = errors.New("refused")

// Server answers DNS queries over UDP and TCP.
type Server struct {
	// Metrics is optional, and must be set before Serve.
	Metrics gateway.Recorder

	datacenter string
	catalog    Catalog
	querySlots chan struct{} // semaphore for the queries in flight

	ctx        context.Context //nolint:containedctx // ends with Close
	stop       context.CancelFunc
	goroutines sync.WaitGroup
}

// New returns a server for a datacenter.
func New(datacenter string, catalog Catalog) *Server {
	s := &Server{datacenter: datacenter, catalog: catalog, querySlots: make(chan struct{}, maxConcurrentQueries)}
	s.ctx, s.stop = context.WithCancel(context.Background())
	return s
}

// Serve answers queries on both ports until Close, which closes them. It returns immediately.
func (s *Server) Serve(udp *net.UDPConn, tcp net.Listener) {
	context.AfterFunc(s.ctx, func() {
		_ = udp.Close() // an error would change nothing
		_ = tcp.Close()
	})
	s.goroutines.Go(func() { s.servePackets(udp) })
	s.goroutines.Go(func() { s.serveConnections(tcp) })
}

// Close closes the ports, and waits for queries in progress.
func (s *Server) Close() {
	s.stop()
	s.goroutines.Wait()
}

func (s *Server) servePackets(conn *net.UDPConn) {
	port := openPacketPort(conn)
	for {
		message, from, err := port.read()
		if s.ctx.Err() != nil {
			return
		}
		if err != nil {
			backOffAfterError(s.ctx)
			continue
		}

		select {
		case s.querySlots <- struct{}{}:
		default:
			s.Metrics.Record(gateway.Failed, time.Now(), false /* timed */)
			continue
		}
		s.goroutines.Go(func() {
			defer func() { <-s.querySlots }()
			if out := s.respondWithTimeout(message, 0 /* size */); out != nil {
				port.reply(out, from)
			}
		})
	}
}

func (s *Server) respondWithTimeout(message []byte, size int) []byte {
	ctx, cancel := context.WithTimeout(s.ctx, responseTimeout)
	defer cancel()
	return s.respond(ctx, message, size)
}

// backOffAfterError avoids a busy loop while a port returns errors.
func backOffAfterError(ctx context.Context) {
	_ = notify.Pause(ctx, 100*time.Millisecond)
}

func (s *Server) serveConnections(port net.Listener) {
	connSlots := make(chan struct{}, maxConnections)
	for {
		conn, err := port.Accept()
		if s.ctx.Err() != nil {
			if err == nil {
				_ = conn.Close() // accepted during Close
			}
			return
		}
		if err != nil {
			backOffAfterError(s.ctx)
			continue
		}

		select {
		case connSlots <- struct{}{}:
		default:
			_ = conn.Close() // see maxConnections
			continue
		}
		s.goroutines.Go(func() {
			defer func() { <-connSlots }()
			s.serveConnection(conn)
		})
	}
}

// serveConnection answers the queries of a TCP connection.
func (s *Server) serveConnection(conn net.Conn) {
	stop := context.AfterFunc(s.ctx, func() { _ = conn.Close() }) // interrupts reads and writes
	defer stop()
	defer func() { _ = conn.Close() }() // nothing is left to send

	for {
		_ = conn.SetDeadline(time.Now().Add(idleTimeout)) // fails only if the connection is closed

		// Over TCP, each message has a two-byte length prefix.
		var size [2]byte
		if _, err := io.ReadFull(conn, size[:]); err != nil {
			return
		}
		length := binary.BigEndian.Uint16(size[:])
		if length > maxTCPQueryBytes {
			return
		}
		message := make([]byte, length)
		if _, err := io.ReadFull(conn, message); err != nil {
			return
		}

		out := s.respondWithTimeout(message, maxMessageBytes)
		if out == nil {
			return
		}
		prefix := binary.BigEndian.AppendUint16(nil, uint16(len(out))) //nolint:gosec // see maxMessageBytes
		if _, err := conn.Write(append(prefix, out...)); err != nil {
			return
		}
	}
}
