"""The measurements that the Prometheus and OpenTelemetry integrations both export."""
