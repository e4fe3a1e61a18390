package etcd

import (
	"context"
	"time"

	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/kvd-io/kvd/server/gateway"
)

// healthInterval is how often the health status is refreshed for clients that watch it.
const healthInterval = 250 * time.Millisecond

// healthMethods is the method prefix of the gRPC health service, which requires no credentials.
const healthMethods = "/grpc.health."

// refreshingHealthServer is gRPC's health service. Check updates the health before it responds.
type refreshingHealthServer struct {
	*health.Server
	refresh func()
}

// Check implements grpc_health_v1.HealthServer.
func (h refreshingHealthServer) Check(
	ctx context.Context, req *grpc_health_v1.HealthCheckRequest,
) (*grpc_health_v1.HealthCheckResponse, error) {
	h.refresh()
	return h.Server.Check(ctx, req)
}

// setHealth copies the node's readiness to the health service.
func (s *Server) setHealth() {
	status := grpc_health_v1.HealthCheckResponse_SERVING
	if s.node != nil && s.node.Ready() != nil {
		status = grpc_health_v1.HealthCheckResponse_NOT_SERVING
	}
	s.health.SetServingStatus("" /* service */, status)
}

// healthLoop updates the health until the server stops, and drains the gRPC clients when the node has left its cluster.
func (s *Server) healthLoop() {
	tick := time.NewTicker(healthInterval)
	defer tick.Stop()

	for {
		select {
		case <-tick.C:
			s.setHealth()
			if gateway.CheckMember(s.node) != nil {
				s.drainGRPC()
			}
		case <-s.closing:
			return
		}
	}
}
