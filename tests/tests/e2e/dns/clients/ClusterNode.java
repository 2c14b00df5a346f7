// Joins a JGroups cluster with the library's own tcp.xml, and prints the cluster's size for ten minutes.
import org.jgroups.JChannel;

public class ClusterNode {
    public static void main(String[] arguments) throws Exception {
        JChannel channel = new JChannel("tcp.xml");
        channel.connect("lab");
        for (int round = 0; round < 600; round++) {
            System.out.println("members: " + channel.getView().size());
            Thread.sleep(1000);
        }
        channel.close();
    }
}
