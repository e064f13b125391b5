import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.common.quota.ClientQuotaAlteration;
import org.apache.kafka.common.quota.ClientQuotaAlteration.Op;
import org.apache.kafka.common.quota.ClientQuotaEntity;

/** KafkaQuota BROKER CLIENT_ID BYTES: limits the bytes per second that a client may write to and read from each broker. */
public final class KafkaQuota {
    public static void main(String[] args) throws Exception {
        ClientQuotaEntity client = new ClientQuotaEntity(Map.of(ClientQuotaEntity.CLIENT_ID, args[1]));
        double rate = Double.parseDouble(args[2]);
        List<Op> limits = List.of(new Op("producer_byte_rate", rate), new Op("consumer_byte_rate", rate));
        try (Admin admin = Admin.create(Map.<String, Object>of("bootstrap.servers", args[0], "default.api.timeout.ms", 240_000))) {
            admin.alterClientQuotas(List.of(new ClientQuotaAlteration(client, limits))).all().get();
        }
    }
}
