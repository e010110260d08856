// Calls a service in one session, in each form that JAX-WS has, and prints the answers.
// Arguments: the session's id, then the URLs of the nodes.

import com.sun.xml.ws.developer.SerializationFeature;
import java.util.List;
import javax.xml.namespace.QName;
import javax.xml.soap.*;
import javax.xml.ws.Service;
import javax.xml.ws.soap.MTOMFeature;
import javax.xml.ws.soap.SOAPBinding;

public class Calls {
    static final QName COUNT = new QName("urn:counter", "Count");
    static final QName GROUP = new QName("http://ws.apache.org/namespaces/axis2", "ServiceGroupId");
    static final String CHUNK_SIZE = "com.sun.xml.ws.transport.http.client.streaming.chunk.size";

    public static void main(String[] arguments) throws Exception {
        int calls = 0;
        for (var version : List.of(SOAPBinding.SOAP11HTTP_BINDING, SOAPBinding.SOAP12HTTP_BINDING)) {
            for (var form : List.of("SwA", "MTOM", "MTOM chunked", "MTOM UTF-16")) {
                var service = Service.create(COUNT);
                service.addPort(COUNT, version, arguments[1 + calls++ % (arguments.length - 1)]);
                var mtom = new MTOMFeature(form.contains("MTOM"));
                var charset = new SerializationFeature(form.contains("16") ? "UTF-16" : "UTF-8");
                var port = service.createDispatch(
                    COUNT, SOAPMessage.class, Service.Mode.MESSAGE, mtom, charset);
                var message = ((SOAPBinding) port.getBinding()).getMessageFactory().createMessage();
                message.getSOAPHeader().addHeaderElement(GROUP).addTextNode(arguments[0]);
                message.getSOAPBody().addBodyElement(COUNT);
                var file = message.createAttachmentPart();
                file.setRawContentBytes(new byte[300_000], 0, 300_000, "application/octet-stream");
                file.setContentId("<file>");
                message.addAttachmentPart(file);
                if (form.contains("chunked")) {
                    port.getRequestContext().put(CHUNK_SIZE, 100);
                }
                System.out.println(port.invoke(message).getSOAPBody().getTextContent());
            }
        }
    }
}
